{{/* Name of the Secret that holds the operator's certificate, which all nodes share. Empty if there is none. */}}
{{- define "mokv.tlsSecret" -}}
{{- if .Values.tls.existingSecret -}}
{{- .Values.tls.existingSecret -}}
{{- else if .Values.tls.certManager.issuerRef -}}
{{- printf "%s-tls" (include "mokv.fullname" .) -}}
{{- end -}}
{{- end -}}

{{/* Name of the Secret that holds the cluster key. Empty if the release is insecure or has the operator's certificate. */}}
{{- define "mokv.keySecret" -}}
{{- if not (or .Values.insecure (include "mokv.tlsSecret" .) (include "mokv.certificateOf" .Values.config)) -}}
{{- printf "%s-key" (include "mokv.fullname" .) -}}
{{- end -}}
{{- end -}}

{{/* Name of the Secret that holds a client certificate from the cluster key. Empty without that key. */}}
{{- define "mokv.clientSecret" -}}
{{- if include "mokv.keySecret" . -}}
{{- printf "%s-client" (include "mokv.fullname" .) -}}
{{- end -}}
{{- end -}}

{{/* Name of the Secret that holds a gossip key. Empty if there is none, or if the cluster key provides it. */}}
{{- define "mokv.gossipSecret" -}}
{{- $isDefault := and (include "mokv.tlsSecret" .) (not .Values.insecure) (not (include "mokv.gossipKeyOf" .Values.config)) -}}
{{- $gossip := .Values.gossipEncryption -}}
{{- if and (not (include "mokv.keySecret" .)) (or $gossip.existingSecret $gossip.generate $isDefault) -}}
{{- $gossip.existingSecret | default (printf "%s-gossip" (include "mokv.fullname" .)) -}}
{{- end -}}
{{- end -}}

{{/* Not empty if the given server settings name a certificate. */}}
{{- define "mokv.certificateOf" -}}
{{- or (get (. | default dict) "tls-dir") (get (. | default dict) "tls-cert-file") -}}
{{- end -}}

{{/* Not empty if the given server settings have a gossip key apart from the cluster key. */}}
{{- define "mokv.gossipKeyOf" -}}
{{- or (get (. | default dict) "encrypt-key-file") (get (. | default dict) "encrypt-key") -}}
{{- end -}}

{{/* Returns the TLS mode for the given server settings: off, prefer or require. */}}
{{- define "mokv.tlsMode" -}}
{{- if or (get . "cluster-key-file") (include "mokv.certificateOf" .) -}}
{{- get . "tls-mode" | default "require" -}}
{{- else -}}
off
{{- end -}}
{{- end -}}

{{/* The names under which clients reach a pod, for the certificate that its node issues from the cluster key. */}}
{{- define "mokv.tlsNames" -}}
{{- $hosts := list (include "mokv.setName" .) (include "mokv.peers" .) (printf "$(MOKV_NODE_NAME).%s" (include "mokv.peers" .)) -}}
{{- if and .Values.redisPort (not .IsReplica) -}}
{{- $hosts = append $hosts (printf "%s-redis" (include "mokv.fullname" .)) -}}
{{- end -}}
{{- $namespace := .Release.Namespace -}}
{{- range $index, $host := $hosts -}}
{{ if $index }},{{ end }}{{ $host }},{{ $host }}.{{ $namespace }},{{ $host }}.{{ $namespace }}.svc,{{ $host }}.{{ $namespace }}.svc.{{ $.Values.clusterDomain }}
{{- end -}}
{{- end -}}

{{/* The volumes of a node's Secrets. Each is mounted at /etc/mokv/NAME. */}}
{{- define "mokv.secretVolumes" -}}
{{- range $name, $secret := dict "key" (include "mokv.keySecret" .) "tls" (include "mokv.tlsSecret" .) "backup" .Values.backup.existingSecret }}
{{- if $secret }}
- name: {{ $name }}
  secret: {secretName: {{ $secret | quote }}, defaultMode: 0440}
{{- end }}
{{- end }}
{{- with include "mokv.gossipSecret" . }}
- name: gossip
  projected:
    defaultMode: 0440
    sources:
      - secret: {name: {{ quote . }}, items: [{key: {{ $.Values.gossipEncryption.secretKey | quote }}, path: gossip.key}]}
      {{- if and $.Values.tls.existingSecret (not $.Values.gossipEncryption.existingSecret) (not $.Values.gossipEncryption.generate) }}
      {{- /* If this Secret has a gossip.key, as `mokv cert create-node` writes it, that file replaces the one above. */}}
      - secret: {name: {{ $.Values.tls.existingSecret | quote }}}
      {{- end }}
{{- end }}
{{- end -}}
