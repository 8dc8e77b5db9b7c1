{{- include "mokv.addValues" . -}}
{{- if eq (toString .Values.enabled) "false" -}}
{{- fail (printf "enabled is false, but Helm still installs the chart. In the parent's Chart.yaml, give this dependency `condition: %s.enabled`" .Chart.Name) -}}
{{- end -}}
{{- include "mokv.checkExtras" . -}}
{{- include "mokv.checkVolumes" . -}}
{{- include "mokv.checkProtection" . -}}
{{ include "mokv.statefulSet" . }}
