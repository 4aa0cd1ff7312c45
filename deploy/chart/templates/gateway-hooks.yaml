{{/* The start of a Job that Helm runs: root, name, events */}}
{{- define "hsm.gateway.hook" -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ (first .).Release.Name }}-{{ index . 1 }}
  namespace: {{ quote (first .).Release.Namespace }}
  labels: {{- include "hsm.selector" (list (first .) "gateway-hook") | nindent 4 }}
  annotations:
    helm.sh/hook: {{ last . }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 3600
{{- end }}

{{- if include "hsm.gateway.enabled" . }}
{{- $values := include "hsm.gateway.values" . | fromJson }}
{{- $placement := pick $values "nodeSelector" "tolerations" }}
{{- $_ := set $placement "affinity" (pick ($values.affinity | default dict) "nodeAffinity") }}
{{- $pod := include "hsm.pod" (list . "gateway-hook" $placement 995) | fromYaml }}
{{- $pod = set (omit $pod "topologySpreadConstraints") "restartPolicy" "Never" }}
{{- $config := dict "root" . "user" "web" "settings" $values.proxy.settings
  | include "hsm.gateway.proxyConfig" }}
{{- /* Jobs are immutable, and `kubectl apply` treats a hook like any other. */}}
{{- $hash := print $config (toJson .Values) .Chart.AppVersion | sha256sum | trunc 8 }}
# All proxies share one ConfigMap. With an invalid one, not even their old pods could start again.
{{ include "hsm.gateway.hook" (list . (print "check-" $hash) "pre-install,pre-upgrade") }}
  template:
    metadata:
      labels: {{- include "hsm.selector" (list . "gateway-hook") | nindent 8 }}
      {{- include "hsm.annotations" (list $values (dict "config" $config)) | nindent 6 }}
    spec:
      {{- toYaml $pod | nindent 6 }}
      containers:
        - name: check
          {{- include "hsm.container" (list . "hsm-proxy" 995) | nindent 10 }}
          command: [hsm-proxy, check, --syntax-only, --config, /etc/hsm/proxy.toml]
          resources: {{ toJson $values.resources }}
          volumeMounts: [{name: config, mountPath: /etc/hsm, readOnly: true}]
      volumes:
        - name: config
          downwardAPI:
            items: [{path: proxy.toml, fieldRef: {fieldPath: "metadata.annotations['config']"}}]
{{- /* `helm template` finds nothing. Applying its output would run this Job at once. */}}
{{- if lookup "v1" "Namespace" "" "kube-system" }}
---
{{ include "hsm.gateway.hook" (list . "uninstall" "pre-delete") }}
  template:
    metadata:
      labels: {{- include "hsm.selector" (list . "gateway-hook") | nindent 8 }}
      {{- include "hsm.annotations" (list $values dict) | nindent 6 }}
    spec:
      {{- omit $pod "automountServiceAccountToken" | toYaml | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}-gateway
      containers:
        - name: uninstall
          {{- include "hsm.container" (list . "hsm-gateway" 995) | nindent 10 }}
          command: [hsm-gateway, uninstall, --config, /etc/hsm/gateway.toml]
          resources: {{ toJson $values.resources }}
          volumeMounts: [{name: config, mountPath: /etc/hsm, readOnly: true}]
      volumes: [{name: config, configMap: {name: {{ .Release.Name }}-gateway}}]
{{- end }}
{{- end }}
