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
{{ include "mokv.job" (dict "root" . "name" $name "container" "create-key" "args" $args "account" $name) }}
{{- end }}
