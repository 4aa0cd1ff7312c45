{{/*
The parts of a pod with a proxy. Each takes a map: root, component, values (of the component),
sites, settings, user.
*/}}

{{/*
The resources, as JSON. Without a memory limit, a proxy would size its buffers for the whole node.
A request that is not the default may exceed any limit that is chosen here.
*/}}
{{- define "hsm.proxy.resources" -}}
{{- $resources := deepCopy (.values.resources | default dict) }}
{{- if eq (dig "requests" "memory" "" $resources | toString) "128Mi" }}
{{- $resources = mergeOverwrite (dict "limits" (dict "memory" "1Gi")) $resources }}
{{- end }}
{{- toJson $resources }}
{{- end }}

{{/* The settings with their defaults, as JSON. */}}
{{- define "hsm.proxy.settings" -}}
{{- $config := deepCopy .settings }}
{{- if eq .root.Values.engine.store "volume" }}
{{- /* Handshakes wait while the only engine pod restarts. */}}
{{- $defaults := dict "hsm" (dict "restart-wait" "30s") "timeouts" (dict "sign" "30s") }}
{{- $config = mergeOverwrite $defaults $config }}
{{- end }}
{{- toJson $config }}
{{- end }}

{{- define "hsm.proxy.files" -}}
{{- $sites := list }}
{{- $config := include "hsm.proxy.settings" . | fromJson }}
{{- range $name, $site := .sites }}
{{- $cert := printf "/secrets/%s.pem" $name }}
{{- if $site.acme }}
{{- $cert = "acme" }}
{{- $challenge := dig "acme" "challenge" "http-01" $config }}
{{- $acme := dict "challenge" $challenge "state-dir" "/var/lib/hsm-proxy/acme" }}
{{- $config = mergeOverwrite $config (dict "acme" $acme) }}
{{- else if $site.chain }}
{{- $cert = printf "/etc/hsm/%s.pem" $name }}
{{ $name }}.pem: {{ toJson $site.chain }}
{{- end }}
{{- $own := dict "host" $site.hosts "cert" $cert "to" $site.to }}
{{- $sites = append $sites (merge $own ($site.settings | default dict)) }}
{{- end }}
{{- $ports := dict "listen" (list (include "hsm.listen" (list .root 8443)))
  "admin-listen" (include "hsm.listen" (list .root 9443)) }}
{{- if eq .component "proxy" }}
{{- $ports = set $ports "plain-listen" (list (include "hsm.listen" (list .root 8080))) }}
{{- /* The proxy refuses a key together with its former name. */}}
{{- $_ := unset (get $config "proxy" | default dict) "redirect-listen" }}
{{- end }}
{{- $login := include "hsm.login" (list .root .user) | fromYaml }}
{{- $config = mergeOverwrite $config (dict "proxy" $ports "hsm" $login "site" $sites) }}
proxy.toml: | {{- include "hsm.toml" $config | trim | nindent 2 }}
{{- end }}

{{- define "hsm.proxy.prepare" -}}
- name: prepare
  {{- include "hsm.container" (list .root "hsm-tools" 990) | nindent 2 }}
  command:
    - sh
    - -euc
    - |
      {{ include "hsm.exitOnSignal" . }}
      {{ include "hsm.copySecrets" . }}
      {{- range $name, $site := .sites }}
      {{- if not (or $site.acme $site.chain) }}
      {{- $object := include "hsm.object" (list $.root $name $site) }}
      SITE_USER={{ $.user }} sh /scripts/sites.sh fetch {{ $object }} /tmp/{{ $name }}.pem & wait $!
      {{- end }}
      {{- end }}
  env: {{- include "hsm.environment" .root | nindent 4 }}
  resources: {{ include "hsm.proxy.resources" . }}
  volumeMounts:
    - {name: scripts, mountPath: /scripts, readOnly: true}
    - {name: secrets, mountPath: /secrets, readOnly: true}
    - {name: prepared, mountPath: /tmp}
{{- end }}

{{- define "hsm.proxy.container" -}}
{{- $controlled := eq .component "gateway-proxy" }}
{{- $acme := 0 }}
{{- range .sites }}{{ if .acme }}{{ $acme = add1 $acme }}{{ end }}{{ end -}}
- name: proxy
  {{- include "hsm.container" (list .root "hsm-proxy" 990) | nindent 2 }}
  command: [hsm-proxy, run, --config, /etc/hsm/proxy.toml]
  ports:
    {{- if not $controlled }}
    - {name: https, containerPort: 8443}
    {{- end }}
    - {name: admin, containerPort: 9443}
    {{- if eq .component "proxy" }}
    - {name: http, containerPort: 8080}
    {{- end }}
  livenessProbe:
    httpGet: {path: /healthz, port: admin}
    timeoutSeconds: 5
    failureThreshold: 6
  readinessProbe:
    {{- /* /readyz needs a certificate, and ACME needs a ready pod to issue the first one. */}}
    {{- $onlyAcme := and (not $controlled) (eq (int $acme) (len .sites)) }}
    httpGet: {path: {{ ternary "/healthz" "/readyz" $onlyAcme }}, port: admin}
    periodSeconds: 2
    timeoutSeconds: 2
    {{- if eq .root.Values.engine.store "volume" }}
    # Stay in the Service for longer than hsm.restart-wait.
    failureThreshold: 20
    {{- end }}
  # Connections keep arriving until every node has seen that the pod is terminating.
  lifecycle: {preStop: {sleep: {seconds: 5}}}
  resources: {{ include "hsm.proxy.resources" . }}
  volumeMounts:
    - {name: config, mountPath: /etc/hsm, readOnly: true}
    - {name: prepared, mountPath: /secrets, readOnly: true}
    - {name: buffers, mountPath: /var/tmp}
    {{- if $acme }}
    - {name: acme, mountPath: /var/lib/hsm-proxy}
    {{- else }}
    - {name: state, mountPath: /var/lib/hsm-proxy}
    {{- end }}
    {{- include "hsm.items" .values.extraVolumeMounts | nindent 4 }}
{{- end }}

{{- define "hsm.proxy.volumes" -}}
- {name: config, configMap: {name: {{ .root.Release.Name }}-{{ .component }}}}
- {name: scripts, configMap: {name: {{ .root.Release.Name }}-scripts}}
- {name: prepared, emptyDir: {medium: Memory}}
- {name: buffers, emptyDir: {}}
- {name: state, emptyDir: {}}
- name: secrets
  {{- include "hsm.credentials" (list .root .user) | nindent 2 }}
{{- include "hsm.items" .values.extraVolumes | nindent 0 }}
{{- end }}

{{- define "hsm.proxy.service" -}}
{{- $it := list .root .component -}}
apiVersion: v1
kind: Service
metadata: {{- include "hsm.metadata" $it | nindent 2 }}
  annotations: {{ toJson .values.service.annotations }}
spec:
  type: {{ .values.service.type }}
  {{- with .values.service.ipFamilyPolicy }}
  ipFamilyPolicy: {{ . }}
  {{- end }}
  {{- if eq .values.service.type "LoadBalancer" }}
  # Preserves client addresses, for limits and logs.
  externalTrafficPolicy: Local
  {{- with .values.service.loadBalancerClass }}
  loadBalancerClass: {{ quote . }}
  {{- end }}
  {{- end }}
  selector: {{- include "hsm.selector" $it | nindent 4 }}
  {{- if ne .component "gateway-proxy" }}
  ports:
    - {name: https, port: 443, targetPort: https}
  {{- end }}
    {{- if eq .component "proxy" }}
    - {name: http, port: 80, targetPort: http}
    {{- end }}
{{- end }}
