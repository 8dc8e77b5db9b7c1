{{/* Checks that an upgrade takes no protection from a running release, and that old and new pods can connect. */}}

{{/* Map of the server settings in a StatefulSet's pod template. */}}
{{- define "mokv.settingsOf" -}}
{{- $settings := dict -}}
{{- range (first .spec.template.spec.containers).env -}}
{{- if hasPrefix "MOKV_" .name -}}
{{- $_ := set $settings (.name | trimPrefix "MOKV_" | lower | replace "_" "-") (get . "value") -}}
{{- end -}}
{{- end -}}
{{- toYaml $settings -}}
{{- end -}}

{{/* Map from each name in `allowTurningOff` to whether the given server settings have that protection. */}}
{{- define "mokv.protections" -}}
backup: {{ get . "backup-to" | empty | not }}
backupSecret: {{ get . "backup-secrets" | empty | not }}
certificate: {{ include "mokv.certificateOf" . | empty | not }}
gossipKey: {{ include "mokv.gossipKeyOf" . | empty | not }}
permissions: {{ include "mokv.isOn" (get . "auth") | empty | not }}
{{- end -}}

{{/* Not empty if the server reads this value as true. */}}
{{- define "mokv.isOn" -}}
{{- if has (lower .) (list "true" "yes" "on" "1" "y" "t") }}true{{ end -}}
{{- end -}}

{{/* Fails if the release would lose a protection, or if an open release would be closed, unless the operator chose that. */}}
{{- define "mokv.checkProtection" -}}
{{- $name := include "mokv.fullname" . -}}
{{- $new := include "mokv.settings" . | fromYaml -}}
{{- $key := include "mokv.keySecret" . -}}
{{- $closes := and $key (eq (include "mokv.tlsMode" $new) "require") -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- $old := include "mokv.settingsOf" . | fromYaml -}}
{{- if and $closes (eq (include "mokv.tlsMode" $old) "off") -}}
{{- include "mokv.refuseClosing" (dict "root" $ "what" "this release runs without TLS" "repeat" "Repeat this Helm command with --reset-then-reuse-values") -}}
{{- end -}}
{{- include "mokv.checkKept" (dict "root" $ "old" $old "new" $new) -}}
{{- $isOtherAuthority := or (and $key (include "mokv.certificateOf" $old)) (and (get $old "cluster-key-file") (include "mokv.certificateOf" $new)) -}}
{{- if and $isOtherAuthority (gt (int .spec.replicas) 1) -}}
{{- fail (printf `pods with the cluster key and pods with your own certificate can't connect to each other. Switch TLS off in between, or stop all pods first:
  kubectl -n %s scale statefulset --selector app.kubernetes.io/instance=%s,app.kubernetes.io/name=%s --replicas 0` $.Release.Namespace $.Release.Name (include "mokv.name" $)) -}}
{{- end -}}
{{- else -}}
{{- if $closes -}}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name) -}}
{{- if and (dig "metadata" "labels" "app.kubernetes.io/component" "" $claim) (not (lookup "v1" "Secret" .Release.Namespace $key)) -}}
{{- include "mokv.refuseClosing" (dict "root" . "what" (printf "this release has volumes from earlier, but no Secret %s" $key) "repeat" "Repeat this command and add") -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if and .Values.insecure (eq .Values.tls.mode "prefer") (not (get $new "tls-mode")) -}}
{{- fail "insecure is true, so the release has no TLS, and tls.mode would have no effect. To move to TLS, also set insecure=false. To stay open, set tls=null" -}}
{{- end -}}
{{- if and $key (or .Values.gossipEncryption.existingSecret (include "mokv.gossipKeyOf" $new)) -}}
{{- fail "the cluster key has its own gossip key, so yours would not be used. Remove gossipEncryption.existingSecret and config.encrypt-key, or set insecure=true" -}}
{{- end -}}
{{- end -}}

{{- define "mokv.refuseClosing" -}}
{{- include "mokv.fail" (list $.root (printf `%s, and the chart requires TLS by default. Its clients would be locked out. Choose one:
To keep it open to every pod that can reach it:
  %s --set insecure=true
To close it without downtime:
  1. %s --set insecure=false,tls.mode=prefer
  2. Wait until all pods are replaced, and give your clients the Secret %s.
  3. %s --set tls.mode=require` .what .repeat .repeat (include "mokv.clientSecret" .root) (include "mokv.upgradeCommand" .root))) -}}
{{- end -}}

{{/* Fails if the settings `new` lack a protection of the settings `old`. Only `insecure` turns the cluster key off. */}}
{{- define "mokv.checkKept" -}}
{{- $kept := include "mokv.protections" .new | fromYaml -}}
{{- if get .new "cluster-key-file" -}}
{{- $_ := set $kept "gossipKey" true -}}
{{- end -}}
{{- $lost := list -}}
{{- range $name, $had := include "mokv.protections" .old | fromYaml -}}
{{- if and $had (not (get $kept $name)) (not (get $.root.Values.allowTurningOff $name)) -}}
{{- $lost = append $lost $name -}}
{{- end -}}
{{- end -}}
{{- if $lost -}}
{{- include "mokv.fail" (list $.root (printf `this upgrade would turn off: %s.
%s
If you did, add --set allowTurningOff.%s=true` (join ", " $lost) (include "mokv.droppedValuesHint" .) (join "=true,allowTurningOff." $lost))) -}}
{{- end -}}
{{- end -}}

{{/*
Lists the TLS modes in use during this upgrade: the new mode and the modes of the running pods. Fails if the upgrade
would mix `off` and `require`. Such nodes can't connect to each other, so the rollout would get stuck halfway.
*/}}
{{- define "mokv.tlsModes" -}}
{{- $new := include "mokv.tlsMode" (include "mokv.settings" . | fromYaml) -}}
{{- $modes := list -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "mokv.fullname" .) -}}
{{- if gt (dig "spec" "replicas" 0 ($running | default dict) | int) 1 -}}
{{- $status := $running.status | default dict -}}
{{- $isObserved := ge (get $status "observedGeneration" | int) (int $running.metadata.generation) -}}
{{- if not (and $isObserved (eq (get $status "currentRevision") (get $status "updateRevision"))) -}}
{{- $modes = dig "metadata" "annotations" "mokv.io/tls-modes" "" $running | splitList " " | compact -}}
{{- end -}}
{{- $old := include "mokv.tlsMode" (include "mokv.settingsOf" $running | fromYaml) -}}
{{- $modes = append $modes $old -}}
{{- if and (eq $new "require") (has "off" $modes) -}}
{{- include "mokv.refuseTls" (dict "root" . "old" $old "pods" "run without TLS, and can't connect to nodes that require it"
  "first" "Repeat this Helm command with --reset-then-reuse-values" "then" "tls.mode=require") -}}
{{- else if and (eq $new "off") (has "require" $modes) -}}
{{- include "mokv.refuseTls" (dict "root" . "old" $old "pods" "require TLS, and can't connect to nodes without it"
  "first" (include "mokv.upgradeCommand" .) "then" "tls=null,insecure=true") -}}
{{- end -}}
{{- end -}}
{{- append $modes $new | uniq | join " " -}}
{{- end -}}

{{/* Rejects an unsafe change of the TLS mode, and explains how to make the change in steps. */}}
{{- define "mokv.refuseTls" -}}
{{- $wait := printf "kubectl -n %s rollout status statefulset/%s" .root.Release.Namespace (include "mokv.fullname" .root) -}}
{{- if eq .old "prefer" -}}
{{- fail (printf `the previous upgrade is still rolling out: some pods %s. Before you retry, wait for the rollout to finish:
  %s` .pods $wait) -}}
{{- end -}}
{{- include "mokv.fail" (list $.root (printf `this release's pods %s. Change the TLS mode in stages:
  1. %s --set tls.mode=prefer
  2. Wait until all pods are replaced:
     %s
  3. %s --set %s
%s` .pods .first $wait (include "mokv.upgradeCommand" .root) .then (include "mokv.droppedValuesHint" .))) -}}
{{- end -}}
