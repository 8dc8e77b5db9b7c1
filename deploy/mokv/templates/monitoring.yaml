{{- include "mokv.addValues" . -}}
{{- if .Values.metrics.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "mokv.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
    {{- with .Values.metrics.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ include "mokv.name" . }}
      app.kubernetes.io/instance: {{ .Release.Name }}
      mokv/role: client
  endpoints:
    - port: metrics
      interval: {{ .Values.metrics.serviceMonitor.interval }}
      {{- $settings := include "mokv.settings" . | fromYaml }}
      {{- if include "mokv.isOn" (get $settings "metrics-tls") }}
      scheme: https
      tlsConfig:
        {{- with include "mokv.clientSecret" . | default (include "mokv.tlsSecret" .) }}
        ca:
          secret:
            name: {{ . }}
            key: ca.crt
        {{- end }}
        serverName: {{ get $settings "tls-node-name" | default "node.mokv.internal" }}
      {{- end }}
      relabelings:
        # One name in rules and dashboards, wherever mökv runs.
        - targetLabel: job
          replacement: mokv
        - targetLabel: cluster
          replacement: {{ printf "%s/%s" .Release.Namespace (include "mokv.fullname" .) }}
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
{{- end }}
{{- if .Values.metrics.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "mokv.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
    {{- with .Values.metrics.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- .Files.Get "files/rules.yaml" | nindent 2 }}
{{- end }}
{{- if .Values.metrics.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "mokv.fullname" . }}-dashboard
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
    {{- with .Values.metrics.dashboard.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  mokv.json: |-
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
