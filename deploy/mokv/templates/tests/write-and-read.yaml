{{- include "mokv.addValues" . -}}
{{- if .Values.tests.enabled }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "mokv.fullname" . }}-test
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
    {{- include "mokv.clientLabel" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  securityContext:
    {{- include "mokv.podSecurity" . | nindent 4 }}
  containers:
    # Writes, reads what it wrote, deletes it, through the service that clients use.
    - name: test
      image: {{ include "mokv.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args:
        - check
        - --endpoints={{ include "mokv.endpoint" . }}
        {{- if include "mokv.keySecret" . }}
        - --cluster-key-file=/etc/mokv/tls/cluster.key
        {{- else if include "mokv.tlsSecret" . }}
        - --tls-dir=/etc/mokv/tls
        {{- end }}
      securityContext:
        {{- include "mokv.containerSecurity" . | nindent 8 }}
      {{- with include "mokv.keySecret" . | default (include "mokv.tlsSecret" .) }}
      volumeMounts:
        - name: tls
          mountPath: /etc/mokv/tls
          readOnly: true
  volumes:
    - name: tls
      secret:
        secretName: {{ . }}
        defaultMode: 0444
      {{- end }}
{{- end }}
