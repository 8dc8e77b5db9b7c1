{{/* Spec fields that all Services share: their IP families. */}}
{{- define "mokv.ipFamilies" -}}
{{- range $name, $value := pick .Values.service "ipFamilyPolicy" "ipFamilies" }}
{{- if $value }}
  {{ $name }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The Service for the clients of the nodes that may vote or, with .IsReplica, of the read replicas. */}}
{{- define "mokv.clientService" -}}
{{- $tls := include "mokv.tlsMode" (include "mokv.settings" . | fromYaml) -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "mokv.setName" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
    mokv/role: client
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- include "mokv.ipFamilies" . }}
  selector:
    {{- include "mokv.selectorLabels" . | nindent 4 }}
  ports:
    - name: grpc
      port: {{ .Values.rpcPort }}
      targetPort: grpc
      {{- if ne $tls "require" }}
      # HTTP/2 without TLS. In the mode prefer, gateways go on without TLS.
      appProtocol: kubernetes.io/h2c
      {{- else if eq .Values.service.type "LoadBalancer" }}
      # For https, Azure's load balancers would send health checks to the path /, which mökv does not serve.
      appProtocol: tls
      {{- else }}
      appProtocol: https
      {{- end }}
    - name: metrics
      port: {{ .Values.metricsPort }}
      targetPort: metrics
{{- end -}}
