{{/*
A Job that runs mokv with `args`, under the service account `account`. Each entry of `secrets` mounts a Secret at
/etc/mokv/NAME, and a Job with `secrets` is a client of the nodes. Another `revision` runs the Job again.

It is not a post-install hook, because `helm --wait` and Argo CD run those once all pods are ready, and pods wait for it.
*/}}
{{- define "mokv.job" -}}
{{- $root := .root -}}
{{- $pod := include "mokv.jobPod" . -}}
{{- $labels := deepCopy ($root.Values.podLabels | default dict) -}}
{{- if .secrets -}}
{{- $labels = merge (include "mokv.clientLabel" $root | fromYaml) $labels -}}
{{- end -}}
{{- /* A Job's pod can't be changed, so another pod gets a Job of another name. */ -}}
{{- $job := printf "%s-%s" (trunc 56 .name) (print $pod $labels .revision | sha256sum | trunc 6) -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $job }}
  namespace: {{ $root.Release.Namespace }}
  labels:
    {{- include "mokv.labels" $root | nindent 4 }}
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
        {{- with $labels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- $pod | nindent 6 }}
{{- end -}}

{{- define "mokv.jobPod" -}}
{{- $values := .root.Values -}}
restartPolicy: OnFailure
serviceAccountName: {{ .account }}
enableServiceLinks: false
{{- range $name, $value := pick $values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $name }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- with dig "nodeAffinity" "" ($values.affinity | default dict) }}
affinity: {nodeAffinity: {{ toJson . }}}
{{- end }}
securityContext:
  {{- include "mokv.podSecurity" .root | nindent 2 }}
containers:
  - name: {{ .container }}
    image: {{ include "mokv.image" .root | quote }}
    imagePullPolicy: {{ $values.image.pullPolicy }}
    args: {{ toJson .args }}
    resources:
      requests: {cpu: 10m, memory: 64Mi}
      limits: {cpu: 500m, memory: 64Mi}
    securityContext:
      {{- include "mokv.containerSecurity" .root | nindent 6 }}
{{- with .secrets }}
    volumeMounts:
      {{- range $name, $secret := . }}
      - {name: {{ $name }}, mountPath: /etc/mokv/{{ $name }}, readOnly: true}
      {{- end }}
automountServiceAccountToken: false
volumes:
  {{- range $name, $secret := . }}
  - name: {{ $name }}
    secret: {secretName: {{ $secret | quote }}, defaultMode: 0440}
  {{- end }}
{{- end }}
{{- end -}}
