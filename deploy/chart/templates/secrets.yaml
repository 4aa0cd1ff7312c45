{{/*
A Secret that keeps its existing content: root, name, initial content. It is immutable, so
that applying the output of `helm template` again fails instead of replacing the unseal secret.
*/}}
{{- define "hsm.secret" }}
{{- $release := (first .).Release }}
{{- $name := printf "%s-%s" $release.Name (index . 1) }}
{{- $before := lookup "v1" "Secret" $release.Namespace $name }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "hsm.metadata" (initial .) | nindent 2 }}
  # The volumes outlive the release, too.
  annotations: {helm.sh/resource-policy: keep}
immutable: true
data:
  {{- if $before }}
  {{- toYaml $before.data | nindent 2 }}
  {{- else }}
  {{- range $key, $text := last . }}
  {{ $key }}: {{ b64enc $text | quote }}
  {{- end }}
  {{- end }}
{{- end }}

{{- if .Values.secrets.create }}
{{- if eq .Values.engine.unseal "secret" }}
{{- /* A new secret would overwrite the last copies of a deleted one, in the running pods. */}}
{{- $name := printf "%s-unseal" .Release.Name }}
{{- $engines := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-engine" .Release.Name) }}
{{- $isMounted := dig "spec" "template" "spec" "volumes" list $engines | toJson | contains (quote $name) }}
{{- if and $isMounted (not (lookup "v1" "Secret" .Release.Namespace $name)) }}
{{- fail (printf "the Secret %s is missing, and the engines can't start without it: restore it before any pod restarts (docs/failures.md)" $name) }}
{{- end }}
{{- include "hsm.secret" (list . "unseal" (dict "unseal" (randBytes 32))) }}
{{- end }}

{{- $passwords := dict }}
{{- range list "admin" "ca" "web" "kmsuser" }}
{{- $passwords = set $passwords . (randAlphaNum 32) }}
{{- end }}
{{- include "hsm.secret" (list . "passwords" $passwords) }}
{{- /* A separate Secret, because nothing can be added to the one above in an existing release. */}}
{{- include "hsm.secret" (list . "kmsproxy" (dict "kmsproxy" (randAlphaNum 32))) }}

{{- /*
Helm's "ecdsa" is P-256, and its "rsa" has 4,096 bits. Such a key takes seconds to generate, so an
existing Secret gets none.
*/}}
{{- $ca := dict }}
{{- $tls := dict }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace (printf "%s-tls" .Release.Name) }}
{{- if not $existing }}
{{- $ca = genCAWithKey "hsm-engines" 7300 (genPrivateKey "rsa") }}
{{- $client := genSignedCertWithKey "hsm-client" nil nil 3650 $ca (genPrivateKey "rsa") }}
{{- $tls = dict "ca.crt" $ca.Cert "ca.key" $ca.Key
  "client.crt" $client.Cert "client.key" $client.Key }}
{{- end }}
{{- include "hsm.secret" (list . "tls" $tls) }}

{{- if include "hsm.gateway.enabled" . }}
{{- $gateway := dict }}
{{- if not (lookup "v1" "Secret" .Release.Namespace (printf "%s-gateway" .Release.Name)) }}
{{- with $existing }}
{{- $ca = buildCustomCert (get .data "ca.crt") (get .data "ca.key") }}
{{- end }}
{{- $names := list (include "hsm.gateway.tlsName" .) }}
{{- $server := genSignedCertWithKey "hsm-gateway" nil $names 3650 $ca (genPrivateKey "rsa") }}
{{- $gateway = dict "gateway.crt" $server.Cert "gateway.key" $server.Key }}
{{- end }}
{{- include "hsm.secret" (list . "gateway" $gateway) }}
{{- end }}

{{- if eq .Values.engine.store "etcd" }}
{{- $etcd := dict }}
{{- if not (lookup "v1" "Secret" .Release.Namespace (printf "%s-etcd" .Release.Name)) }}
{{- $names := list }}
{{- range include "hsm.podNames" (list . "etcd" 3) | splitList " " }}
{{- $names = append $names . }}
{{- end }}
{{- $ca := genCAWithKey "hsm-store" 7300 (genPrivateKey "rsa") }}
{{- $member := genSignedCertWithKey "etcd" nil $names 3650 $ca (genPrivateKey "rsa") }}
{{- $link := genSignedCertWithKey "hsm" nil nil 3650 $ca (genPrivateKey "rsa") }}
{{- $etcd = dict "ca.crt" $ca.Cert
  "member.crt" $member.Cert "member.key" $member.Key "link.crt" $link.Cert "link.key" $link.Key }}
{{- end }}
{{- include "hsm.secret" (list . "etcd" $etcd) }}
{{- end }}
{{- end }}
