{{- include "mokv.addValues" . -}}
{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "mokv.serviceAccountName" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
# The pods that need a token ask for it themselves.
automountServiceAccountToken: false
{{- end }}
{{- if .Values.scaleDown.enabled }}
---
# To see how many replicas this StatefulSet is to have, and nothing else.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "mokv.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ include "mokv.fullname" . }}{{ if .Values.readReplicas.enabled }}, {{ include "mokv.setName" (merge (dict "IsReplica" true) .) }}{{ end }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "mokv.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "mokv.fullname" . }}
subjects:
  - kind: ServiceAccount
    name: {{ include "mokv.serviceAccountName" . }}
    namespace: {{ .Release.Namespace }}
{{- end }}
