{{- define "hsm.sitesPod" -}}
{{- $sites := deepCopy .Values.sites }}
{{- if .Values.kms.enabled }}
{{- $sites = merge $sites (include "hsm.kmsSites" . | fromYaml) }}
{{- end -}}
metadata:
  labels: {{- include "hsm.selector" (list . "sites") | nindent 4 }}
spec:
  {{- include "hsm.pod" (list . "sites" .Values.engine 991) | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: issue
      {{- include "hsm.container" (list . "hsm-tools" 991) | nindent 6 }}
      command:
        - sh
        - -euc
        - |
          {{ include "hsm.copySecrets" . }}
          {{- range $name, $site := $sites }}
          {{- if not (or $site.acme $site.chain) }}
          sh /scripts/sites.sh issue {{ $name }} {{ include "hsm.object" (list $ $name $site) }}
          {{- range $site.hosts }} {{ squote . }}{{ end }}
          {{- end }}
          {{- end }}
      env: {{- include "hsm.environment" . | nindent 8 }}
      resources: {requests: {cpu: 10m, memory: 32Mi}}
      volumeMounts:
        - {name: scripts, mountPath: /scripts, readOnly: true}
        - {name: secrets, mountPath: /secrets, readOnly: true}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - {name: scripts, configMap: {name: {{ .Release.Name }}-scripts}}
    - {name: tmp, emptyDir: {medium: Memory}}
    - name: secrets
      {{- include "hsm.credentials" (list . "web" "ca") | nindent 6 }}
{{- end }}

{{- $pod := include "hsm.sitesPod" . }}
# Makes the sites' keys and certificates, so that no proxy has the CA's password. It is no hook:
# `helm --wait` runs those after the proxies are ready, and the proxies wait for this.
apiVersion: batch/v1
kind: Job
metadata:
  # A Job can't be changed, so other sites make another Job.
  name: {{ .Release.Name }}-sites-{{ sha256sum $pod | trunc 8 }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "hsm.selector" (list . "sites") | nindent 4 }}
spec:
  backoffLimit: 3
  podReplacementPolicy: Failed
  template: {{- nindent 4 $pod }}
