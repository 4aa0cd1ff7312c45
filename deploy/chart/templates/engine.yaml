{{- define "hsm.engineSettings" -}}
# Subdirectories, because the volume roots are accessible to the pod's group.
state-dir: /var/lib/hsm-engine/state
socket-dir: /run/hsm-engine/sockets
listen-tcp:
  - {{ include "hsm.listen" (list . 2223) | quote }}
  - {{ include "hsm.listen" (list . 2224) | quote }}
unseal: {{ .Values.engine.unseal }}
{{- if eq .Values.engine.store "etcd" }}
{{- $domain := include "hsm.domain" (list . "engine") }}
cluster:
  link-uid: 992
  advertise: ["tcp://@POD@.{{ $domain }}:2223", "tcp://@POD@.{{ $domain }}:2224"]
{{- end }}
{{- end }}

{{/* The limit of each replica's audit log in MiB: a quarter of the given volume size. */}}
{{- define "hsm.auditLimit" -}}
{{- $units := dict "M" 1000000 "G" 1000000000 "T" 1000000000000
  "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $bytes := mul (regexFind "^[0-9]+" . | atoi) (regexFind "[MGT]i?" . | get $units) }}
{{- max 128 (div $bytes (mul 4 $units.Mi)) }}
{{- end }}

{{- $it := list . "engine" }}
{{- $engine := .Values.engine }}
{{- $shared := eq $engine.store "etcd" }}
{{- $own := include "hsm.engineSettings" . | fromYaml }}
{{- /* Not in values.yaml, whose new defaults `helm upgrade --reuse-values` would ignore. */}}
{{- $limit := include "hsm.auditLimit" $engine.storage.size | atoi }}
{{- $defaults := dict "audit-retention" (dict "mib" $limit) }}
{{- $settings := mergeOverwrite $defaults (deepCopy $engine.settings) $own }}
{{- $config := include "hsm.toml" $settings | trim }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "hsm.metadata" $it | nindent 2 }}
data:
  engine.toml: | {{- nindent 4 $config }}
  {{- if $shared }}
  link.toml: |
    socket-dir = "/run/hsm-engine/sockets"
    [etcd]
    endpoints = [
      {{- range include "hsm.podNames" (list . "etcd" 3) | splitList " " }}
      "https://{{ . }}:2379",
      {{- end }}
    ]
    ca = "/tmp/ca.crt"
    certificate = "/tmp/link.crt"
    key = "/tmp/link.key"
  {{- end }}
---
apiVersion: v1
kind: Service
metadata: {{- include "hsm.metadata" $it | nindent 2 }}
spec:
  clusterIP: None
  # Clients do their own failover, faster than a probe could.
  publishNotReadyAddresses: true
  selector: {{- include "hsm.selector" $it | nindent 4 }}
  ports:
    - {name: engine-0, port: 2223}
    - {name: engine-1, port: 2224}
{{- if not $shared }}
---
# A fixed address for the only pod: DNS caches would keep that of its predecessor.
apiVersion: v1
kind: Service
metadata: {{- include "hsm.metadata" (list . "engine-single") | nindent 2 }}
spec:
  publishNotReadyAddresses: true
  selector: {{- include "hsm.selector" $it | nindent 4 }}
  ports:
    - {name: engine-0, port: 2223}
    - {name: engine-1, port: 2224}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "hsm.metadata" $it | nindent 2 }}
spec:
  serviceName: {{ .Release.Name }}-engine
  replicas: {{ include "hsm.enginePods" . }}
  # A pod in a lost zone must not keep the others from starting.
  podManagementPolicy: Parallel
  minReadySeconds: {{ $engine.minReadySeconds }}
  selector:
    matchLabels: {{- include "hsm.selector" $it | nindent 6 }}
  volumeClaimTemplates: {{- include "hsm.claim" $engine.storage | nindent 4 }}
  template:
    metadata:
      labels: {{- include "hsm.selector" $it | nindent 8 }}
      {{- $annotations := dict "checksum/config" (sha256sum $config)
        "kubectl.kubernetes.io/default-container" "admin" }}
      {{- include "hsm.annotations" (list $engine $annotations) | nindent 6 }}
    spec:
      {{- include "hsm.pod" (list . "engine" $engine 991) | nindent 6 }}
      # `hsm-engine store` looks for the engines' processes.
      shareProcessNamespace: true
      initContainers:
        - name: prepare
          {{- include "hsm.container" (list . "hsm-engine" 991) | nindent 10 }}
          command:
            - sh
            - -euc
            - |
              sed "s/@POD@/$POD/g" /etc/hsm/engine.toml >/run/hsm-engine/engine.toml
              # Some storage drivers give the pod's group access to all files at each mount.
              mkdir -p /var/lib/hsm-engine/state
              chmod -R go= /var/lib/hsm-engine/state
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources: {requests: {cpu: 10m, memory: 32Mi}}
          volumeMounts:
            - {name: config, mountPath: /etc/hsm, readOnly: true}
            - {name: data, mountPath: /var/lib/hsm-engine}
            - {name: run, mountPath: /run/hsm-engine}
      containers:
        - name: engine
          {{- include "hsm.container" (list . "hsm-engine" 991) | nindent 10 }}
          command: [hsm-engine, run, --config, /run/hsm-engine/engine.toml]
          env:
            - {name: HSM_ENGINES, value: /run/hsm-engine/sockets}
            {{- if eq $engine.unseal "secret" }}
            - {name: CREDENTIALS_DIRECTORY, value: /secrets}
            {{- end }}
          ports:
            - {name: engine-0, containerPort: 2223}
            - {name: engine-1, containerPort: 2224}
          # Accept any response: a restart does not help a sealed or cut-off engine. 75 means
          # that only some engines answer.
          livenessProbe:
            exec: {command: [sh, -c, "hsm cluster info || [ $? = 75 ]"]}
            periodSeconds: 30
            timeoutSeconds: 20
            failureThreshold: 10
          resources: {{ toJson $engine.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/hsm-engine}
            - {name: run, mountPath: /run/hsm-engine}
            {{- if eq $engine.unseal "secret" }}
            - {name: unseal, mountPath: /secrets, readOnly: true}
            {{- end }}
            {{- include "hsm.items" $engine.extraVolumeMounts | nindent 12 }}
        {{- if $shared }}
        - name: link
          {{- include "hsm.container" (list . "hsm-engine" 992) | nindent 10 }}
          command:
            - sh
            - -euc
            - |
              {{ include "hsm.copySecrets" . }}
              exec hsm-store-link run --config /etc/hsm/link.toml
          resources: {requests: {cpu: 50m, memory: 32Mi}}
          volumeMounts:
            - {name: config, mountPath: /etc/hsm, readOnly: true}
            - {name: run, mountPath: /run/hsm-engine, readOnly: true}
            - {name: link-secrets, mountPath: /secrets, readOnly: true}
            - {name: link-tmp, mountPath: /tmp}
        {{- end }}
        # Creates or joins the cluster, then keeps running for `kubectl exec`.
        - name: admin
          {{- include "hsm.container" (list . "hsm-engine" 991) | nindent 10 }}
          command:
            - sh
            - -euc
            - |
              {{ include "hsm.copySecrets" . }}
              case $POD in *-0) export FIRST=true ;; *) export FIRST=false ;; esac
              sh /scripts/cluster.sh
              touch /tmp/joined
              exec sleep 36500d
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: HSM_ENGINES, value: /run/hsm-engine/sockets}
            - {name: XDG_RUNTIME_DIR, value: /tmp}
            - {name: CONFIG, value: /run/hsm-engine/engine.toml}
            - {name: STATE, value: /var/lib/hsm-engine/state}
            - {name: SECRETS, value: /tmp}
            - {name: TLS_NAME, value: {{ include "hsm.tlsName" . }}}
            - {name: SHARED, value: {{ quote $shared }}}
            - {name: BEGIN, value: {{ ternary "restore" $engine.unseal $engine.restore }}}
          # A sealed pod is not ready, so an upgrade waits for the custodians at each pod.
          readinessProbe:
            exec:
              command:
                - sh
                - -euc
                - |
                  test -e /tmp/joined
                  hsm --output json cluster info | grep -q '"state":"active".*"state":"active"'
            periodSeconds: 5
            timeoutSeconds: 10
          resources: {requests: {cpu: 10m, memory: 32Mi}}
          volumeMounts:
            - {name: scripts, mountPath: /scripts, readOnly: true}
            - {name: data, mountPath: /var/lib/hsm-engine}
            - {name: run, mountPath: /run/hsm-engine}
            - {name: admin-secrets, mountPath: /secrets, readOnly: true}
            - {name: admin-tmp, mountPath: /tmp}
            {{- include "hsm.items" $engine.extraVolumeMounts | nindent 12 }}
      volumes:
        - {name: config, configMap: {name: {{ .Release.Name }}-engine}}
        - {name: scripts, configMap: {name: {{ .Release.Name }}-scripts}}
        - {name: run, emptyDir: {medium: Memory}}
        - {name: admin-tmp, emptyDir: {medium: Memory}}
        - name: admin-secrets
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: {{ .Release.Name }}-passwords}
              - secret: {name: {{ .Release.Name }}-kmsproxy, optional: true}
              - secret: {name: {{ .Release.Name }}-tls}
        {{- if eq $engine.unseal "secret" }}
        - {name: unseal, secret: {secretName: {{ .Release.Name }}-unseal, defaultMode: 0440}}
        {{- end }}
        {{- if $shared }}
        - {name: link-tmp, emptyDir: {medium: Memory}}
        - name: link-secrets
          secret:
            secretName: {{ .Release.Name }}-etcd
            defaultMode: 0440
            items:
              {{- range list "ca.crt" "link.crt" "link.key" }}
              - {key: {{ . }}, path: {{ . }}}
              {{- end }}
        {{- end }}
        {{- include "hsm.items" $engine.extraVolumes | nindent 8 }}
---
{{ include "hsm.disruptionBudget" $it }}
