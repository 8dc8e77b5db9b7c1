{{/*
Defaults for values that may be missing: `--set tls=null` removes `tls`, and `helm upgrade --reuse-values` from the chart
of fd0b142 lacks the others. Every template therefore starts by including "mokv.addValues", which adds them to .Values.
*/}}
{{- define "mokv.addedValues" -}}
tls:
  existingSecret: ""
  certManager:
    issuerRef: {}
  mode: require
insecure: false
clusterKey:
  create: true
allowTurningOff: {}
users:
  existingSecret: ""
  revision: 1
{{- end -}}

{{- define "mokv.addValues" -}}
{{- include "mokv.addMissing" (list .Values (include "mokv.addedValues" . | fromYaml)) -}}
{{- end -}}

{{/*
Copies missing keys from the second map into the first. Sprig's `merge` is unsuitable, because it also overwrites false,
0 and "".
*/}}
{{- define "mokv.addMissing" -}}
{{- $values := first . -}}
{{- range $name, $value := last . -}}
{{- if kindIs "invalid" (index $values $name) -}}
{{- $_ := set $values $name $value -}}
{{- else if kindIs "map" $value -}}
{{- include "mokv.addMissing" (list (index $values $name) $value) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The chart's name. For a dependency that is its alias, which may have characters that Kubernetes refuses. */}}
{{- define "mokv.name" -}}
{{- .Values.nameOverride | default (.Chart.Name | lower | replace "_" "-") | trunc 63 | trimSuffix "-" -}}
{{- end -}}

{{- define "mokv.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 52 | trimSuffix "-" -}}
{{- else -}}
{{- $name := include "mokv.name" . -}}
{{- if contains $name .Release.Name -}}
{{- .Release.Name | trunc 52 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name $name | trunc 52 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Name of a StatefulSet and of its clients' Service. */}}
{{- define "mokv.setName" -}}
{{- if .IsReplica -}}
{{- printf "%s-replica" (include "mokv.fullname" . | trunc 44 | trimSuffix "-") -}}
{{- else -}}
{{- include "mokv.fullname" . -}}
{{- end -}}
{{- end -}}

{{/* Name of the headless Service that the nodes use to reach each other. */}}
{{- define "mokv.peers" -}}
{{- printf "%s-peers" (include "mokv.fullname" .) -}}
{{- end -}}

{{/* Address of the Service that clients connect to. */}}
{{- define "mokv.endpoint" -}}
{{- printf "%s.%s.svc.%s:%d" (include "mokv.fullname" .) .Release.Namespace .Values.clusterDomain (int .Values.rpcPort) -}}
{{- end -}}

{{/* DNS domain of the pods' hostnames. */}}
{{- define "mokv.peersDomain" -}}
{{- printf "%s.%s.svc.%s" (include "mokv.peers" .) .Release.Namespace .Values.clusterDomain -}}
{{- end -}}

{{/* Security context of every pod. OpenShift assigns the IDs from the namespace's range, and refuses others. */}}
{{- define "mokv.podSecurity" -}}
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- $ids := dict "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532 -}}
{{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" -}}
{{- $ids = dict -}}
{{- end -}}
{{- range $name, $value := .Values.podSecurityContext | default $ids -}}
{{- $_ := set $context $name $value -}}
{{- end -}}
{{- toYaml $context -}}
{{- end -}}

{{/* Security context of every container. */}}
{{- define "mokv.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end -}}

{{/* Labels that select the pods of one StatefulSet. */}}
{{- define "mokv.selectorLabels" -}}
app.kubernetes.io/name: {{ include "mokv.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: {{ if .IsReplica }}replica{{ else }}node{{ end }}
{{- end -}}

{{/* Labels that select all members of the cluster, including the read replicas. */}}
{{- define "mokv.memberLabels" -}}
{{- $labels := include "mokv.selectorLabels" . -}}
{{- if .Values.readReplicas.enabled -}}
{{- $labels = omit (fromYaml $labels) "app.kubernetes.io/component" | toYaml -}}
{{- end -}}
{{- $labels -}}
{{- end -}}

{{/* Label of the chart's own clients, which the NetworkPolicy always admits. */}}
{{- define "mokv.clientLabel" -}}
mokv/client-of: {{ include "mokv.fullname" . | quote }}
{{- end -}}

{{/* Common labels for all resources except the node pods. */}}
{{- define "mokv.labels" -}}
app.kubernetes.io/name: {{ include "mokv.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimSuffix "-" }}
{{- end -}}

{{- define "mokv.serviceAccountName" -}}
{{- if .Values.serviceAccount.create -}}
{{- default (include "mokv.fullname" .) .Values.serviceAccount.name -}}
{{- else -}}
{{- default "default" .Values.serviceAccount.name -}}
{{- end -}}
{{- end -}}

{{- define "mokv.image" -}}
{{- if .Values.image.digest -}}
{{- printf "%s@%s" .Values.image.repository .Values.image.digest -}}
{{- else -}}
{{- printf "%s:%s" .Values.image.repository (default .Chart.AppVersion .Values.image.tag) -}}
{{- end -}}
{{- end -}}

{{/* Number of empty nodes required to form a new cluster. The default is three, so that it can tolerate a failure. */}}
{{- define "mokv.bootstrapExpect" -}}
{{- $replicas := int (include "mokv.installed" .) -}}
{{- if .Values.bootstrapExpect -}}
{{- if gt (int .Values.bootstrapExpect) (int .Values.replicas) -}}
{{- fail (printf "bootstrapExpect is %d, but there are only %d replicas, so the cluster could never form. Lower bootstrapExpect or add replicas" (int .Values.bootstrapExpect) (int .Values.replicas)) -}}
{{- end -}}
{{- min (int .Values.bootstrapExpect) $replicas -}}
{{- else -}}
{{- min 3 $replicas -}}
{{- end -}}
{{- end -}}

{{/*
Desired number of pods. An upgrade keeps the current number unless the `replicas` value has changed, so it doesn't undo
`kubectl scale` or an autoscaler.
*/}}
{{- define "mokv.replicas" -}}
{{- $value := int .Values.replicas -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "mokv.fullname" .) -}}
{{- if $running -}}
{{- $noted := dig "metadata" "annotations" "mokv.io/replicas" "" $running -}}
{{- if and $noted (eq (int $noted) $value) -}}
{{- $value = int $running.spec.replicas -}}
{{- end -}}
{{- end -}}
{{- $value -}}
{{- end -}}

{{/* Number of pods that the release was installed with. The settings use it, so that scaling restarts no pod. */}}
{{- define "mokv.installed" -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "mokv.fullname" .) | default dict -}}
{{- $noted := dig "metadata" "annotations" "mokv.io/installed-replicas" "" $running -}}
{{- $noted | default .Values.replicas | int -}}
{{- end -}}

{{/*
Names of the pods that may form a new cluster. It takes all of them, so pods that are added later can never form a second
one. That also holds under `helm template`, which can't tell a scale-up from an install.
*/}}
{{- define "mokv.bootstrapNodes" -}}
{{- $names := list -}}
{{- $count := get (.Values.config | default dict) "bootstrap-expect" | int | default (include "mokv.bootstrapExpect" .) -}}
{{- range $ordinal := until (int $count) -}}
{{- $names = append $names (printf "%s-%d" (include "mokv.fullname" $) $ordinal) -}}
{{- end -}}
{{- join "," $names -}}
{{- end -}}

{{/* Start of a command that upgrades this release and keeps its values. Helm does not give templates the chart's path. */}}
{{- define "mokv.upgradeCommand" -}}
helm upgrade {{ .Release.Name }} CHART -n {{ .Release.Namespace }} --reset-then-reuse-values
{{- end -}}

{{/* Takes the root context and a message, and fails. For a dependency, `--set a=b` in the message becomes `--set ALIAS.a=b`. */}}
{{- define "mokv.fail" -}}
{{- $path := regexFindAll "/charts/[^/]+" (first .).Template.BasePath -1 | join "" | replace "/charts/" "." -}}
{{- $prefix := print $path "." | trimPrefix "." -}}
{{- regexReplaceAll "(--set |,)([A-Za-z.]+=)" (last .) (print "${1}" $prefix "${2}") | fail -}}
{{- end -}}

{{/* Last line of an error about a change that may only be the result of dropped values. */}}
{{- define "mokv.droppedValuesHint" -}}
If you did not intend this change, add --reset-then-reuse-values. Without it, Helm drops the values that you set earlier.
{{- end -}}

{{/* Fails if the `storage` value has changed, because a StatefulSet's volume claim templates are immutable. */}}
{{- define "mokv.checkVolumes" -}}
{{- $name := include "mokv.fullname" . -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- range $claim := dig "spec" "volumeClaimTemplates" list ($running | default dict) -}}
{{- $size := dig "spec" "resources" "requests" "storage" "" $claim -}}
{{- if and (eq $claim.metadata.name "data") (ne (include "mokv.bytes" $size) (include "mokv.bytes" $.Values.storage)) -}}
{{- $sets := $name -}}
{{- $replicaSet := include "mokv.setName" (merge (dict "IsReplica" true) $) -}}
{{- if lookup "apps/v1" "StatefulSet" $.Release.Namespace $replicaSet -}}
{{- $sets = printf "%s %s" $name $replicaSet -}}
{{- end -}}
{{- include "mokv.fail" (list $ (printf `storage is %s, but this release's volumes were created with %s. An upgrade can't resize a StatefulSet's volumes. To expand them:
  1. Resize the volume of every pod. For the first pod, run:
     kubectl -n %s patch pvc data-%s-0 -p '{"spec":{"resources":{"requests":{"storage":"%s"}}}}'
  2. Delete each StatefulSet, leaving its pods running:
     kubectl -n %s delete statefulset %s --cascade=orphan
  3. Repeat this Helm command with --reset-then-reuse-values --set replicas=%d
%s` (toString $.Values.storage) $size $.Release.Namespace $name (toString $.Values.storage) $.Release.Namespace $sets (int $running.spec.replicas) (include "mokv.droppedValuesHint" $))) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Converts a Kubernetes quantity, such as 2Gi, to bytes. */}}
{{- define "mokv.bytes" -}}
{{- $quantity := toString . -}}
{{- $number := regexFind "^[0-9.]+" $quantity | float64 -}}
{{- $unit := regexReplaceAll "^[0-9.]+" $quantity "" -}}
{{- $factors := dict "" 1 "k" 1000 "M" 1000000 "G" 1000000000 "T" 1000000000000 "P" 1000000000000000 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 -}}
{{- if not (hasKey $factors $unit) -}}
{{- fail (printf "%s is not a valid memory or storage size. Use a quantity such as 2Gi" $quantity) -}}
{{- end -}}
{{- mulf $number (get $factors $unit) | int64 -}}
{{- end -}}

{{/* Map of the server's settings, except node-name. Entries in `config` override the chart's defaults. */}}
{{- define "mokv.settings" -}}
{{- $settings := include "mokv.ownSettings" . | fromYaml -}}
{{- range $name, $value := .Values.config -}}
{{- $text := toString $value -}}
{{- if and (kindIs "float64" $value) (eq (floor $value) $value) -}}
{{- /* Helm parses integers in a values file as floats. Convert them back to avoid output like 1e+09. */ -}}
{{- $text = int64 $value | toString -}}
{{- end -}}
{{- if $text -}}
{{- include "mokv.checkSetting" (dict "name" $name "value" $text "own" (get $settings $name) "root" $) -}}
{{- $_ := set $settings $name $text -}}
{{- end -}}
{{- end -}}
{{- if include "mokv.keySecret" . -}}
{{- $_ := set $settings "tls-names" (list (include "mokv.tlsNames" .) (get $settings "tls-names") | compact | join ",") -}}
{{- if eq (include "mokv.tlsMode" $settings) "require" -}}
{{- /* For `kubectl port-forward`, which connects from the pod's own loopback address. */ -}}
{{- $settings = merge $settings (dict "plain-clients" "loopback") -}}
{{- end -}}
{{- end -}}
{{- toYaml $settings -}}
{{- end -}}

{{/* Rejects a `config` entry that conflicts with the chart's probes, Services, volume or pod identity. */}}
{{- define "mokv.checkSetting" -}}
{{- $why := "" -}}
{{- if and (eq .name "rpc-port") (ne .value .own) -}}
{{- $why = printf "the probes and Services use port %s. Set rpcPort instead" .own -}}
{{- else if and (eq .name "metrics-port") (ne .value .own) -}}
{{- $why = printf "the Services use port %s. Set metricsPort instead" .own -}}
{{- else if and (eq .name "bind-addr") (not (hasSuffix (printf ":%d" (int .root.Values.serfPort)) .value)) -}}
{{- $why = printf "the Services use port %d. Set serfPort instead" (int .root.Values.serfPort) -}}
{{- else if and (eq .name "redis-port") (ne .value (toString .root.Values.redisPort)) -}}
{{- $why = "the port needs a Service. Set redisPort instead" -}}
{{- else if eq .name "node-name" -}}
{{- $why = "each node is named after its pod. Set fullnameOverride instead" -}}
{{- else if eq .name "voter" -}}
{{- $why = "it would apply to all nodes. Set readReplicas.enabled instead" -}}
{{- else if and (eq .name "leader-zone") .own (ne .value .own) -}}
{{- $why = printf "leaderZone is %s. Remove one of the two" .own -}}
{{- else if eq .name "insecure" -}}
{{- $why = "it also decides whether the chart creates a key. Set insecure instead" -}}
{{- else if eq .name "cluster-key-file" -}}
{{- $why = printf "the chart mounts the key. Put yours in the Secret %s-key, as cluster.key" (include "mokv.fullname" .root) -}}
{{- else if eq .name "pod-uid" -}}
{{- $why = "each node uses its pod's UID. Remove config.pod-uid" -}}
{{- else if and (has .name (list "advertise-addr" "redis-advertise-addr")) (not (contains "$(MOKV_NODE_NAME)" .value)) -}}
{{- $why = "each node needs a unique address. Include $(MOKV_NODE_NAME), which expands to the pod name" -}}
{{- else if and (eq .name "data-dir") (not (hasPrefix "/var/lib/mokv/" .value)) -}}
{{- $why = "the volume is mounted at /var/lib/mokv. Remove config.data-dir" -}}
{{- end -}}
{{- if $why -}}
{{- fail (printf "config.%s can't be %s, because %s" .name .value $why) -}}
{{- end -}}
{{- end -}}

{{/* Rejects extra variables that would bypass the checks of `config`, and extra volumes that clash with the chart's. */}}
{{- define "mokv.checkExtras" -}}
{{- range .Values.extraEnv -}}
{{- if hasPrefix "MOKV_" .name -}}
{{- fail (printf "extraEnv can't set %s, because the chart must know the server's settings. Set config.%s instead. Its value may be $(NAME), for a variable of extraEnv" .name (.name | trimPrefix "MOKV_" | lower | replace "_" "-")) -}}
{{- end -}}
{{- end -}}
{{- range .Values.extraVolumes -}}
{{- if has .name (list "data" "key" "tls" "gossip" "backup") -}}
{{- fail (printf "extraVolumes can't have the name %s, because the chart uses it. Choose another name" .name) -}}
{{- end -}}
{{- end -}}
{{- range .Values.extraVolumeMounts -}}
{{- if hasPrefix "/var/lib/mokv/" (print (clean .mountPath) "/") -}}
{{- fail (printf "extraVolumeMounts can't mount %s, because the node's data must stay on its own volume. Choose a path outside /var/lib/mokv" .mountPath) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Server settings derived from the chart's values. */}}
{{- define "mokv.ownSettings" -}}
data-dir: /var/lib/mokv/data
advertise-addr: "$(MOKV_NODE_NAME).{{ include "mokv.peersDomain" . }}"
bind-addr: {{ printf "[::]:%d" (int .Values.serfPort) | quote }}
rpc-port: {{ .Values.rpcPort | toString | quote }}
metrics-port: {{ .Values.metricsPort | toString | quote }}
{{- with .Values.redisPort }}
redis-port: {{ . | toString | quote }}
{{- end }}
start-join-addrs: {{ printf "%s:%d" (include "mokv.peersDomain" .) (int .Values.serfPort) | quote }}
bootstrap-expect: {{ include "mokv.bootstrapExpect" . | quote }}
bootstrap-nodes: {{ include "mokv.bootstrapNodes" . | quote }}
{{- if .IsReplica }}
voter: "false"
{{- end }}
{{- with .Values.leaderZone }}
leader-zone: {{ . | quote }}
{{- end }}
rejoin-after-leave: "true"
shutdown-delay: {{ .Values.shutdownDelay | quote }}
log-level: {{ .Values.logLevel | quote }}
{{- $limit := dig "limits" "memory" "" (.Values.resources | default dict) }}
{{- if and $limit (not (kindIs "invalid" .Values.memoryQuotaPercent)) }}
memory-quota: {{ div (mul (include "mokv.bytes" $limit | int64) .Values.memoryQuotaPercent) 100 | toString | quote }}
{{- end }}
{{- if .Values.insecure }}
insecure: "true"
{{- end }}
{{- if include "mokv.keySecret" . }}
cluster-key-file: /etc/mokv/key/cluster.key
tls-mode: {{ .Values.tls.mode }}
{{- end }}
{{- if include "mokv.gossipSecret" . }}
encrypt-key-file: /etc/mokv/gossip/gossip.key
{{- end }}
{{- if include "mokv.tlsSecret" . }}
tls-dir: /etc/mokv/tls
tls-mode: {{ .Values.tls.mode }}
{{- end }}
{{- if .Values.backup.to }}
backup-to: {{ .Values.backup.to | quote }}
{{- if .Values.backup.restore }}
restore-from: {{ .Values.backup.to | quote }}
{{- end }}
{{- end }}
{{- if .Values.backup.existingSecret }}
backup-secrets: /etc/mokv/backup
{{- end }}
{{- end -}}
