{{- if .Values.kms.enabled }}
{{- $it := list . "kms" }}
{{- $gateway := dict "name" "kms" "servers" (list "http://127.0.0.1:4599") "keep-header-case" true }}
{{- $proxy := dict "root" . "component" "kms" "values" .Values.kms
  "sites" (include "hsm.kmsSites" . | fromYaml) "user" (include "hsm.kmsProxyUser" .)
  "settings" (dict "proxy" (dict "workers" 2) "upstream" (list $gateway)) }}
{{- $files := include "hsm.proxy.files" $proxy | trim }}
{{- $login := include "hsm.login" (list . "kmsuser") | fromYaml }}
{{- $own := dict "listen" (list "127.0.0.1:4599") "hsm" $login
  "metrics-listen" (include "hsm.listen" (list . 9599)) }}
{{- $config := include "hsm.toml" (mergeOverwrite (deepCopy .Values.kms.settings) $own) | trim }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "hsm.metadata" $it | nindent 2 }}
data: {{- nindent 2 $files }}
  kms.toml: | {{- nindent 4 $config }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "hsm.metadata" $it | nindent 2 }}
spec:
  replicas: {{ .Values.kms.replicas }}
  strategy: {rollingUpdate: {maxUnavailable: 0}}
  selector:
    matchLabels: {{- include "hsm.selector" $it | nindent 6 }}
  template:
    metadata:
      labels: {{- include "hsm.selector" $it | nindent 8 }}
      {{- $annotations := dict "checksum/config" (print $files $config | sha256sum) }}
      {{- include "hsm.annotations" (list .Values.kms $annotations) | nindent 6 }}
    spec:
      {{- include "hsm.pod" (list . "kms" .Values.kms 993) | nindent 6 }}
      terminationGracePeriodSeconds: 45
      initContainers: {{- include "hsm.proxy.prepare" $proxy | nindent 8 }}
        - name: prepare-kms
          {{- include "hsm.container" (list . "hsm-tools" 993) | nindent 10 }}
          command: [sh, -euc, {{ include "hsm.copySecrets" . | quote }}]
          resources: {{ toJson .Values.kms.resources }}
          volumeMounts:
            - {name: kms-secrets, mountPath: /secrets, readOnly: true}
            - {name: kms-prepared, mountPath: /tmp}
      containers: {{- include "hsm.proxy.container" $proxy | nindent 8 }}
        - name: kms
          {{- include "hsm.container" (list . "hsm-kms" 993) | nindent 10 }}
          command: [hsm-kms, run, --config, /etc/hsm/kms.toml]
          ports:
            - {name: metrics, containerPort: 9599}
          readinessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          # Keep running until the proxy has finished its last requests.
          lifecycle: {preStop: {sleep: {seconds: 10}}}
          resources: {{ toJson .Values.kms.resources }}
          volumeMounts:
            - {name: config, mountPath: /etc/hsm, readOnly: true}
            - {name: kms-prepared, mountPath: /secrets, readOnly: true}
            {{- include "hsm.items" .Values.kms.extraVolumeMounts | nindent 12 }}
      volumes: {{- include "hsm.proxy.volumes" $proxy | nindent 8 }}
        - {name: kms-prepared, emptyDir: {medium: Memory}}
        - name: kms-secrets
          {{- include "hsm.credentials" (list . "kmsuser") | nindent 10 }}
---
{{ include "hsm.proxy.service" $proxy }}
---
{{ include "hsm.disruptionBudget" $it }}
{{- end }}
