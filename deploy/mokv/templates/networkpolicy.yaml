{{- include "mokv.addValues" . -}}
{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "mokv.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "mokv.memberLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # The nodes among themselves.
    - from:
        - podSelector:
            matchLabels:
              {{- include "mokv.memberLabels" . | nindent 14 }}
      ports:
        - port: {{ .Values.rpcPort }}
        - port: {{ .Values.serfPort }}
        - port: {{ .Values.serfPort }}
          protocol: UDP
    - ports:
        - port: {{ .Values.rpcPort }}
        {{- with .Values.redisPort }}
        - port: {{ . }}
        {{- end }}
      {{- with .Values.networkPolicy.clients }}
      from:
        - podSelector:
            matchLabels:
              {{- include "mokv.clientLabel" $ | nindent 14 }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
    - ports:
        - port: {{ .Values.metricsPort }}
      {{- with .Values.networkPolicy.metrics }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
