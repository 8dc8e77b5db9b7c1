{{- include "mokv.addValues" . -}}
{{- if and .Values.tls.certManager.issuerRef (not .Values.tls.existingSecret) }}
{{- $name := include "mokv.fullname" . }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
spec:
  secretName: {{ include "mokv.tlsSecret" . }}
  commonName: {{ $name }}
  # The first one makes it a node's. The others are for clients that know the dialled address alone.
  dnsNames:
    - node.mokv.internal
    - localhost
    - {{ printf "*.%s" (include "mokv.peersDomain" .) | quote }}
    {{- range $domain := list "" (printf ".%s" .Release.Namespace) (printf ".%s.svc" .Release.Namespace) (printf ".%s.svc.%s" .Release.Namespace .Values.clusterDomain) }}
    - {{ $name }}{{ $domain }}
    {{- if $.Values.redisPort }}
    - {{ $name }}-redis{{ $domain }}
    {{- end }}
    {{- if $.Values.readReplicas.enabled }}
    - {{ include "mokv.setName" (merge (dict "IsReplica" true) $) }}{{ $domain }}
    {{- end }}
    {{- end }}
  ipAddresses: [127.0.0.1, "::1"]
  # Nodes call each other.
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef:
    {{- toYaml .Values.tls.certManager.issuerRef | nindent 4 }}
{{- end }}
