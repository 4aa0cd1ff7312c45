{{/* Shared templates for clients of the engines. */}}

{{/* Engine addresses of up to three pods; clients discover the others. */}}
{{- define "hsm.engines" -}}
{{- $all := list }}
{{- $hosts := include "hsm.domain" (list . "engine-single") }}
{{- if eq .Values.engine.store "etcd" }}
{{- $hosts = include "hsm.podNames" (list . "engine" (min 3 .Values.engine.replicas)) }}
{{- end }}
{{- range splitList " " $hosts }}
{{- $all = concat $all (list (printf "tcp://%s:2223" .) (printf "tcp://%s:2224" .)) }}
{{- end }}
{{- join "," $all }}
{{- end }}

{{- define "hsm.tlsName" }}engines.hsm.internal{{ end }}

{{/* The [hsm] table: root, user */}}
{{- define "hsm.login" -}}
engines: {{ include "hsm.engines" (first .) | splitList "," | toJson }}
user: {{ last . }}
password-file: /secrets/{{ last . }}
tls-name: {{ include "hsm.tlsName" . }}
tls-ca: /secrets/ca.crt
tls-certificate: /secrets/client.crt
tls-key: /secrets/client.key
{{- end }}

{{/* The same for `hsm`, after hsm.copySecrets. */}}
{{- define "hsm.environment" -}}
- {name: SECRETS, value: /tmp}
- {name: HSM_ENGINES, value: {{ include "hsm.engines" . | quote }}}
- {name: HSM_TLS_NAME, value: {{ include "hsm.tlsName" . }}}
- {name: HSM_TLS_CA, value: /tmp/ca.crt}
- {name: HSM_TLS_CERTIFICATE, value: /tmp/client.crt}
- {name: HSM_TLS_KEY, value: /tmp/client.key}
{{- end }}

{{/* A volume with the client certificate and some passwords: root, user, ... */}}
{{- define "hsm.credentials" -}}
projected:
  defaultMode: 0440
  sources:
    - secret:
        name: {{ (first .).Release.Name }}-tls
        items:
          {{- range list "ca.crt" "client.crt" "client.key" }}
          - {key: {{ . }}, path: {{ . }}}
          {{- end }}
    {{- range $user := rest . }}
    - secret:
        name: {{ (first $).Release.Name }}-{{ eq $user "kmsproxy" | ternary $user "passwords" }}
        items:
          - {key: {{ $user }}, path: {{ $user }}}
    {{- end }}
{{- end }}

{{/*
The crypto user of the proxies in front of hsm-kms. Proxies that already run as web keep that user
until kms.proxyUser is set, because only an admin can create kmsproxy in an existing cluster.
*/}}
{{- define "hsm.kmsProxyUser" -}}
{{- $before := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-kms" .Release.Name) }}
{{- $isWeb := dig "data" "proxy.toml" "" $before | contains "\nuser = \"web\"" }}
{{- .Values.kms.proxyUser | default (ternary "web" "kmsproxy" $isWeb) }}
{{- end }}

{{/*
The label of a site's certificate in the engines: root, name, site. It changes with the hosts, so
a new pod waits for the new certificate.
*/}}
{{- define "hsm.object" -}}
{{ index . 1 }}-{{ (first .).Values.privateCa.serial }}-
{{- join "," (last .).hosts | sha256sum | trunc 8 }}
{{- end }}

{{- define "hsm.kmsSites" -}}
{{- $service := printf "%s-kms.%s.svc" .Release.Name .Release.Namespace }}
hsm-kms:
  hosts: {{ .Values.kms.hosts | default (list $service (include "hsm.domain" (list . "kms")))
    | toJson }}
  chain: {{ toJson .Values.kms.chain }}
  to: kms
{{- end }}
