{{- define "hsm.sitesPod" -}}
{{- /* Pairs of user and sites. hsm-kms is last, because its user may not exist yet. */}}
{{- $groups := list (list "web" .Values.sites) }}
{{- $users := list "web" "ca" }}
{{- if .Values.kms.enabled }}
{{- $user := include "hsm.kmsProxyUser" . }}
{{- $groups = append $groups (list $user (include "hsm.kmsSites" . | fromYaml)) }}
{{- $users = append $users $user | uniq }}
{{- end -}}
metadata:
  labels: {{- include "hsm.selector" (list . "sites") | nindent 4 }}
  {{- include "hsm.annotations" (list .Values.engine dict) | nindent 2 }}
spec:
  {{- /* Anti-affinity between the engines' pods could leave no node for this one. */}}
  {{- $placement := pick .Values.engine "nodeSelector" "tolerations" }}
  {{- $affinity := pick (.Values.engine.affinity | default dict) "nodeAffinity" }}
  {{- $placement = set $placement "affinity" $affinity }}
  {{- include "hsm.pod" (list . "sites" $placement 991) | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: issue
      {{- include "hsm.container" (list . "hsm-tools" 991) | nindent 6 }}
      command:
        - sh
        - -euc
        - |
          {{ include "hsm.exitOnSignal" . }}
          {{ include "hsm.copySecrets" . }}
          {{- range $groups }}
          export SITE_USER={{ first . }}
          {{- range $name, $site := last . }}
          {{- if not (or $site.acme $site.chain) }}
          sh /scripts/sites.sh issue {{ $name }} {{ include "hsm.object" (list $ $name $site) }}
          {{- range $site.hosts }} {{ squote . }}{{ end }} & wait $!
          {{- end }}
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
      {{- include "hsm.credentials" (prepend $users .) | nindent 6 }}
{{- end }}

{{- $pod := include "hsm.sitesPod" . }}
# Creates the sites' keys and certificates, so that no proxy needs the CA's password. It can't be a
# hook: `helm --wait` runs hooks after the proxies are ready, and the proxies wait for this Job.
apiVersion: batch/v1
kind: Job
metadata:
  # Jobs are immutable, so the name changes with the pod template.
  name: {{ .Release.Name }}-sites-{{ sha256sum $pod | trunc 8 }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "hsm.selector" (list . "sites") | nindent 4 }}
spec:
  backoffLimit: 3
  podReplacementPolicy: Failed
  template: {{- nindent 4 $pod }}
