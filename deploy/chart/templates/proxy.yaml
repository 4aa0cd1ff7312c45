{{- if .Values.sites }}
{{- $it := list . "proxy" }}
{{- $proxy := dict "root" . "component" "proxy" "values" .Values.proxy
  "sites" .Values.sites "settings" .Values.proxy.settings "user" "web" }}
{{- $files := include "hsm.proxy.files" $proxy | trim }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "hsm.metadata" $it | nindent 2 }}
data: {{- nindent 2 $files }}
  {{- range $name, $text := .Values.proxy.files }}
  {{ quote $name }}: {{ toJson $text }}
  {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "hsm.metadata" $it | nindent 2 }}
spec:
  replicas: {{ .Values.proxy.replicas }}
  strategy: {rollingUpdate: {maxUnavailable: 0}}
  selector:
    matchLabels: {{- include "hsm.selector" $it | nindent 6 }}
  template:
    metadata:
      labels: {{- include "hsm.selector" $it | nindent 8 }}
      {{- $annotations := dict "checksum/config" (sha256sum $files) }}
      {{- include "hsm.annotations" (list .Values.proxy $annotations) | nindent 6 }}
    spec:
      {{- include "hsm.pod" (list . "proxy" .Values.proxy 990) | nindent 6 }}
      # Longer than the preStop hook and timeouts.drain.
      terminationGracePeriodSeconds: 45
      initContainers: {{- include "hsm.proxy.prepare" $proxy | nindent 8 }}
      containers: {{- include "hsm.proxy.container" $proxy | nindent 8 }}
      volumes: {{- include "hsm.proxy.volumes" $proxy | nindent 8 }}
        {{- with .Values.acme.claim }}
        - {name: acme, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
---
{{ include "hsm.proxy.service" $proxy }}
---
{{ include "hsm.disruptionBudget" $it }}
{{- end }}
