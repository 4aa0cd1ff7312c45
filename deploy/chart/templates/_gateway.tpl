{{/* The Gateway API controller's values, and the objects that it creates for each Gateway. */}}

{{/* The values `gateway`. `helm upgrade --reuse-values` ignores new defaults in values.yaml. */}}
{{- define "hsm.gateway.values" -}}
{{- $defaults := include "hsm.gateway.defaults" . | fromYaml }}
{{- mergeOverwrite $defaults (deepCopy (.Values.gateway | default dict)) | toJson }}
{{- end }}

{{- define "hsm.gateway.defaults" -}}
secrets: none
settings: {}
resources: {requests: {cpu: 50m, memory: 64Mi}}
nodeSelector: {}
tolerations: []
service: {type: LoadBalancer, annotations: {}}
proxy:
  replicas: 2
  files: {}
  nodeSelector: {}
  tolerations: []
  settings: {proxy: {workers: 2}}
  resources: {requests: {cpu: 250m, memory: 128Mi}}
{{- end }}

{{/* Not empty if the controller is enabled. */}}
{{- define "hsm.gateway.enabled" -}}
{{ if (.Values.gateway | default dict).enabled }}true{{ end }}
{{- end }}

{{- define "hsm.gateway.tlsName" }}gateway.hsm.internal{{ end }}

{{/* The name of cluster-scoped objects. Neither part can contain a dot. */}}
{{- define "hsm.gateway.globalName" }}{{ .Release.Namespace }}.{{ .Release.Name }}{{ end }}

{{- define "hsm.gateway.controllerName" -}}
hsm-proxy.example/{{ include "hsm.gateway.globalName" . }}
{{- end }}

{{- define "hsm.gateway.lease" -}}
hsm-gateway-{{ include "hsm.gateway.controllerName" . | sha256sum | trunc 16 }}
{{- end }}

{{/* The following templates take a map, like those of _proxy.tpl. */}}

{{- define "hsm.gateway.proxyConfig" -}}
{{- $config := include "hsm.proxy.settings" . | fromJson }}
{{- $url := printf "https://%s:8444" (include "hsm.domain" (list .root "gateway")) }}
{{- $control := dict "url" $url "tls-name" (include "hsm.gateway.tlsName" .)
  "state-dir" "/var/lib/hsm-proxy/control" }}
{{- $admin := .root.Values.ipv6 | default false | ternary "*:9443" "0.0.0.0:9443" }}
{{- $own := dict "proxy" (dict "admin-listen" $admin) "control" $control
  "hsm" (include "hsm.login" (list .root .user) | fromYaml) }}
{{- if hasKey $config "acme" }}
{{- $challenge := dig "acme" "challenge" "http-01" $config }}
{{- $own = set $own "acme" (dict "challenge" $challenge "state-dir" "/var/lib/hsm-proxy/acme") }}
{{- end }}
{{- include "hsm.toml" (mergeOverwrite $config $own) | trim }}
{{- end }}

{{/* The controller adds names, a label for each Gateway, and the Service's ports. */}}
{{- define "hsm.gateway.templates" -}}
{{- $it := list .root .component }}
{{- $pod := include "hsm.pod" (list .root .component .values 990) | fromYaml }}
{{- /* The proxies bind the listeners' own ports. */}}
{{- $sysctl := dict "name" "net.ipv4.ip_unprivileged_port_start" "value" "0" }}
{{- $_ := set $pod.securityContext "sysctls" (list $sysctl) }}
{{- /* Spread the pods of each Gateway, not those of all together. */}}
{{- range $pod.topologySpreadConstraints }}
{{- $_ := set . "matchLabelKeys" (list "hsm-proxy.example/gateway") }}
{{- end }}
{{- $checksum := print (include "hsm.gateway.proxyConfig" .) (toJson .values.files) | sha256sum -}}
deployment:
  apiVersion: apps/v1
  kind: Deployment
  metadata: {{- include "hsm.metadata" $it | nindent 4 }}
  spec:
    {{- if ne (toString .values.replicas) "auto" }}
    replicas: {{ .values.replicas }}
    {{- end }}
    # The Gateway's status then reports the rollout as stalled.
    progressDeadlineSeconds: 120
    strategy: {rollingUpdate: {maxUnavailable: 0}}
    selector:
      matchLabels: {{- include "hsm.selector" $it | nindent 8 }}
    template:
      metadata:
        labels: {{- include "hsm.selector" $it | nindent 10 }}
        {{- include "hsm.annotations" (list .values (dict "checksum/config" $checksum))
          | nindent 8 }}
      spec:
        {{- toYaml $pod | nindent 8 }}
        terminationGracePeriodSeconds: 45
        initContainers: {{- include "hsm.proxy.prepare" . | nindent 10 }}
        containers: {{- include "hsm.proxy.container" . | nindent 10 }}
        volumes: {{- include "hsm.proxy.volumes" . | nindent 10 }}
service: {{- include "hsm.proxy.service" . | nindent 2 }}
disruptionBudget: {{- include "hsm.disruptionBudget" $it | nindent 2 }}
{{- end }}
