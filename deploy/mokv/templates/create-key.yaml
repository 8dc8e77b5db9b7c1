{{- include "mokv.addValues" . -}}
{{- /*
A Job creates the keys, so that the chart always renders the same, and no key appears in a manifest. Its Secrets are not
part of the release, so neither Helm nor Argo CD replaces or deletes them.
*/ -}}
{{- $secrets := list }}
{{- $args := list }}
{{- if and (include "mokv.keySecret" .) .Values.clusterKey.create }}
{{- $secrets = list (include "mokv.keySecret" .) (include "mokv.clientSecret" .) }}
{{- $args = list "create-key" (print "--client-secret=" (last $secrets)) }}
{{- else if and (include "mokv.gossipSecret" .) (not .Values.gossipEncryption.existingSecret) }}
{{- $secrets = list (include "mokv.gossipSecret" .) }}
{{- $args = list "create-gossip-key" (print "--entry=" .Values.gossipEncryption.secretKey) }}
{{- end }}
{{- if $secrets }}
{{- $name := printf "%s-key" (include "mokv.fullname" .) }}
{{- $args = concat (list "kubernetes") $args (list (print "--secret=" (first $secrets)) (print "--namespace=" .Release.Namespace)) }}
{{- $pod := include "mokv.createKeyPod" (merge (dict "Account" $name "Args" $args) .) }}
{{- /* A Job's pod can't be changed, so another pod gets a Job of another name. */}}
{{- $job := printf "%s-%s" $name (print $pod .Values.podLabels | sha256sum | trunc 6) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
rules:
  # The Job uses server-side apply, where the names limit `create` too.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: {{ toJson $secrets }}
    verbs: [get, create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ .Release.Namespace }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $job }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
spec:
  # A Job with a generated selector can't be replaced.
  manualSelector: true
  selector:
    matchLabels:
      mokv/job: {{ $job }}
  template:
    metadata:
      labels:
        mokv/job: {{ $job }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- $pod | nindent 6 }}
{{- end }}

{{- define "mokv.createKeyPod" -}}
restartPolicy: OnFailure
serviceAccountName: {{ .Account }}
enableServiceLinks: false
{{- range $name, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $name }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- with dig "nodeAffinity" "" (.Values.affinity | default dict) }}
affinity: {nodeAffinity: {{ toJson . }}}
{{- end }}
securityContext:
  {{- include "mokv.podSecurity" . | nindent 2 }}
containers:
  - name: create-key
    image: {{ include "mokv.image" . | quote }}
    imagePullPolicy: {{ .Values.image.pullPolicy }}
    args: {{ toJson .Args }}
    resources:
      requests: {cpu: 10m, memory: 64Mi}
      limits: {cpu: 500m, memory: 64Mi}
    securityContext:
      {{- include "mokv.containerSecurity" . | nindent 6 }}
{{- end }}
