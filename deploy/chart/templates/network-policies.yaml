{{/* root, component, directions */}}
{{- define "hsm.policy" -}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "hsm.metadata" (initial .) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "hsm.selector" (initial .) | nindent 6 }}
  policyTypes: [{{ last . }}]
{{- end }}

{{/* root, component */}}
{{- define "hsm.peer" -}}
{podSelector: {matchLabels: {{ include "hsm.selector" . | fromYaml | toJson }}}}
{{- end }}

{{- if .Values.networkPolicy.enabled }}
{{- /* The location of the DNS servers varies between clusters. */}}
{{- $dns := "{ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]}" }}
{{- $engine := include "hsm.peer" (list . "engine") }}
{{- $etcd := include "hsm.peer" (list . "etcd") }}
{{- $toEngines := printf "{to: [%s], ports: [{port: 2223}, {port: 2224}]}" $engine }}
{{ include "hsm.policy" (list . "engine" "Ingress, Egress") }}
  ingress:
    - ports: [{port: 2223}, {port: 2224}]
      from:
        {{- range list "proxy" "kms" "sites" "engine" }}
        - {{ include "hsm.peer" (list $ .) }}
        {{- end }}
        {{- if include "hsm.gateway.enabled" . }}
        - {{ include "hsm.peer" (list . "gateway") }}
        - {{ include "hsm.peer" (list . "gateway-proxy") }}
        {{- end }}
        {{- range .Values.networkPolicy.engineClients }}
        - {{ toJson . }}
        {{- end }}
  {{- if eq .Values.engine.store "etcd" }}
  egress:
    - {{ $dns }}
    - {to: [{{ $etcd }}], ports: [{port: 2379}]}
    # `hsm session list` queries all machines.
    - {{ $toEngines }}
{{ include "hsm.policy" (list . "etcd" "Ingress, Egress") }}
  ingress:
    - {from: [{{ $engine }}], ports: [{port: 2379}]}
    - {from: [{{ $etcd }}], ports: [{port: 2380}]}
  egress:
    - {{ $dns }}
    - {to: [{{ $etcd }}], ports: [{port: 2380}]}
  {{- end }}
{{ include "hsm.policy" (list . "sites" "Ingress, Egress") }}
  egress: [{{ $dns }}, {{ $toEngines }}]
{{- /* The proxies' upstreams may be anywhere. */}}
{{ include "hsm.policy" (list . "proxy" "Ingress") }}
  ingress:
    - ports: [{port: 8443}, {port: 8080}]
    {{- with .Values.networkPolicy.monitoring }}
    - {from: {{ toJson . }}, ports: [{port: 9443}]}
    {{- end }}
{{- if include "hsm.gateway.enabled" . }}
{{- /* So may the API server. */}}
{{ include "hsm.policy" (list . "gateway" "Ingress") }}
  ingress:
    - {from: [{{ include "hsm.peer" (list . "gateway-proxy") }}], ports: [{port: 8444}]}
    {{- with .Values.networkPolicy.monitoring }}
    - {from: {{ toJson . }}, ports: [{port: 9443}]}
    {{- end }}
{{ include "hsm.policy" (list . "gateway-proxy" "Ingress") }}
  ingress:
    - ports: [{port: 1, endPort: 9442}, {port: 9444, endPort: 65535}]
    # For network plugins that ignore endPort.
    - ports: [{port: 80}, {port: 443}]
    {{- with .Values.networkPolicy.monitoring }}
    - {from: {{ toJson . }}, ports: [{port: 9443}]}
    {{- end }}
{{- end }}
{{- if .Values.kms.enabled }}
{{ include "hsm.policy" (list . "kms" "Ingress, Egress") }}
  ingress:
    - ports: [{port: 8443}]
    {{- with .Values.networkPolicy.monitoring }}
    - {from: {{ toJson . }}, ports: [{port: 9443}, {port: 9599}]}
    {{- end }}
  egress: [{{ $dns }}, {{ $toEngines }}]
{{- end }}
{{- end }}
