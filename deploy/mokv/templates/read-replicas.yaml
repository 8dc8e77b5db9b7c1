{{- include "mokv.addValues" . -}}
{{- if .Values.readReplicas.enabled }}
{{- $replicas := merge (dict "IsReplica" true) . }}
# Nodes that hold all data and serve clients, but never vote.
{{ include "mokv.statefulSet" $replicas }}
---
{{ include "mokv.clientService" $replicas }}
{{- end }}
