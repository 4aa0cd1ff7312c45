{{/* Shared pod templates. Multiple arguments are passed as a list, with the root first. */}}

{{/* root, component */}}
{{- define "hsm.selector" -}}
app.kubernetes.io/name: hsm-proxy
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* root, component */}}
{{- define "hsm.metadata" -}}
name: {{ (first .).Release.Name }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{- include "hsm.selector" . | nindent 2 }}
{{- end }}

{{/* A Service's DNS name: root, component */}}
{{- define "hsm.domain" -}}
{{- $root := first . -}}
{{ $root.Release.Name }}-{{ last . }}.{{ $root.Release.Namespace }}.svc.
{{- $root.Values.clusterDomain }}
{{- end }}

{{/* Space-separated DNS names of a StatefulSet's pods: root, component, number of pods */}}
{{- define "hsm.podNames" -}}
{{- $names := list }}
{{- $set := printf "%s-%s" (first .).Release.Name (index . 1) }}
{{- range $pod := until (int (last .)) }}
{{- $names = append $names (printf "%s-%d.%s" $set $pod (include "hsm.domain" (initial $))) }}
{{- end }}
{{- join " " $names }}
{{- end }}

{{/* The address on which a pod listens: root, port */}}
{{- define "hsm.listen" -}}
{{ if (first .).Values.ipv6 }}[::]{{ else }}0.0.0.0{{ end }}:{{ last . }}
{{- end }}

{{- define "hsm.enginePods" -}}
{{ eq .Values.engine.store "etcd" | ternary .Values.engine.replicas 1 }}
{{- end }}

{{/* root, component, its values, gid */}}
{{- define "hsm.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson (first .).Values.image.pullSecrets }}
nodeSelector: {{ toJson (index . 2).nodeSelector }}
tolerations: {{ toJson (index . 2).tolerations }}
{{- with (index . 2).affinity }}
affinity: {{ toJson . }}
{{- end }}
securityContext:
  runAsNonRoot: true
  # The runtime refuses a sandbox that has a group and no user.
  runAsUser: {{ last . }}
  runAsGroup: {{ last . }}
  fsGroup: {{ last . }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
topologySpreadConstraints:
  {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
  - topologyKey: {{ . }}
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{- include "hsm.selector" (slice $ 0 2) | nindent 8 }}
  {{- end }}
{{- end }}

{{/* A pod's annotations, if any: its component's values, the chart's own annotations */}}
{{- define "hsm.annotations" -}}
{{- with merge (last .) ((first .).podAnnotations | default dict) -}}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* Continues a YAML list with the items of a value, which older releases may lack. */}}
{{- define "hsm.items" -}}
{{- range . }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* uid */}}
{{- define "hsm.confined" -}}
securityContext:
  runAsUser: {{ . }}
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
{{- end }}

{{/* root, image, uid */}}
{{- define "hsm.container" -}}
{{- $image := (first .).Values.image -}}
image: {{ $image.registry }}/{{ index . 1 }}:{{ $image.tag | default (first .).Chart.AppVersion }}
imagePullPolicy: {{ $image.pullPolicy }}
{{ include "hsm.confined" (last .) }}
{{- end }}

{{/* root, component */}}
{{- define "hsm.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "hsm.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "hsm.selector" . | nindent 6 }}
{{- end }}

{{/* storage values */}}
{{- define "hsm.claim" -}}
- metadata: {name: data}
  spec:
    accessModes: [ReadWriteOnce]
    {{- with .className }}
    storageClassName: {{ quote . }}
    {{- end }}
    resources: {requests: {storage: {{ .size }}}}
{{- end }}

{{/* Kubernetes makes Secret files group-readable, which the programs reject. */}}
{{- define "hsm.copySecrets" -}}
umask 077; for file in /secrets/*; do cat "$file" >"/tmp/${file##*/}"; done
{{- end }}

{{/*
As a container's first process, a shell ignores SIGTERM without a trap. It runs the trap only
between commands or in `wait`, so long commands must end with `& wait $!`.
*/}}
{{- define "hsm.exitOnSignal" -}}
trap 'exit 143' TERM
{{- end }}
