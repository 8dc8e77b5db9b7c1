{{- include "mokv.addValues" . -}}
{{- include "mokv.checkVolumes" . -}}
{{ include "mokv.statefulSet" . }}
