{{- include "mokv.addValues" . -}}
{{- if .Values.users.existingSecret }}
{{- $key := include "mokv.keySecret" . }}
{{- $root := $key | default (include "mokv.tlsSecret" .) }}
{{- if not $root }}
{{- fail "users.existingSecret needs the cluster key, tls.existingSecret or tls.certManager, because passwords and permissions need TLS. Move the release to one of them first" }}
{{- end }}
{{- /* Neither default is safe: without `auth` the roles would not apply, and with it a node that has data would exit. */}}
{{- if not (get (include "mokv.settings" . | fromYaml) "auth") }}
{{- include "mokv.fail" (list . `users.existingSecret creates users, but does not enforce their permissions. Choose one:
For a new release, add --set config.auth=true
For a release that has data, add --set config.auth=false, and run "mokv auth enable" once the users exist`) }}
{{- end }}
{{- $login := empty $key | ternary "--tls-dir=/etc/mokv/tls" "--cluster-key-file=/etc/mokv/tls/cluster.key" }}
{{- /* The timeout covers the start of a new cluster, including its volumes and images. */}}
{{- $args := list "kubernetes" "create-users" "--dir=/etc/mokv/users" (print "--endpoints=" (include "mokv.endpoint" .)) $login "--timeout=10m" }}
{{ include "mokv.job" (dict "root" . "name" (printf "%s-users" (include "mokv.fullname" .)) "container" "create-users" "args" $args
  "account" (include "mokv.serviceAccountName" .) "secrets" (dict "tls" $root "users" .Values.users.existingSecret) "revision" .Values.users.revision) }}
{{- end }}
