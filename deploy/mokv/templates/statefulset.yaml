{{- include "mokv.addValues" . -}}
{{- include "mokv.checkVolumes" . -}}
{{- include "mokv.checkProtection" . -}}
{{ include "mokv.statefulSet" . }}
