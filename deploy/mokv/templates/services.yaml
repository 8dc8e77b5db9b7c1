{{- include "mokv.addValues" . -}}
{{- $tls := include "mokv.tlsMode" (include "mokv.settings" . | fromYaml) -}}
# The nodes among themselves, whether they are ready or not: they have to find each other before they can be.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "mokv.peers" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  {{- include "mokv.ipFamilies" . }}
  selector:
    {{- include "mokv.memberLabels" . | nindent 4 }}
  ports:
    - name: grpc
      port: {{ .Values.rpcPort }}
      targetPort: grpc
      # h2c is HTTP/2 without TLS. In the mode prefer, nodes connect with and without TLS.
      appProtocol: {{ get (dict "off" "kubernetes.io/h2c" "prefer" "tcp" "require" "https") $tls }}
    - name: serf-tcp
      port: {{ .Values.serfPort }}
      targetPort: serf-tcp
    - name: serf-udp
      port: {{ .Values.serfPort }}
      targetPort: serf-udp
      protocol: UDP
---
# Clients: every node that is ready takes every request.
{{ include "mokv.clientService" . }}
{{- if .Values.redisPort }}
---
# Redis clients, in Sentinel mode too. A Sentinel names a pod by its address in the headless Service.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "mokv.fullname" . }}-redis
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
spec:
  {{- include "mokv.ipFamilies" . }}
  selector:
    {{- include "mokv.selectorLabels" . | nindent 4 }}
  ports:
    - name: redis
      port: {{ .Values.redisPort }}
      targetPort: redis
{{- end }}
