{{- if eq .Values.engine.store "etcd" }}
{{- $it := list . "etcd" }}
{{- $members := list }}
{{- range include "hsm.podNames" (list . "etcd" 3) | splitList " " }}
{{- $members = append $members (printf "%s=https://%s:2380" (splitList "." . | first) .) }}
{{- end }}
apiVersion: v1
kind: Service
metadata: {{- include "hsm.metadata" $it | nindent 2 }}
spec:
  clusterIP: None
  # Members must reach each other before they can become ready.
  publishNotReadyAddresses: true
  selector: {{- include "hsm.selector" $it | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "hsm.metadata" $it | nindent 2 }}
spec:
  serviceName: {{ .Release.Name }}-etcd
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "hsm.selector" $it | nindent 6 }}
  volumeClaimTemplates: {{- include "hsm.claim" .Values.etcd.storage | nindent 4 }}
  template:
    metadata:
      labels: {{- include "hsm.selector" $it | nindent 8 }}
      {{- include "hsm.annotations" (list .Values.etcd dict) | nindent 6 }}
    spec:
      {{- include "hsm.pod" (list . "etcd" .Values.etcd 994) | nindent 6 }}
      containers:
        - name: etcd
          image: {{ quote .Values.etcd.image }}
          {{- include "hsm.confined" 994 | nindent 10 }}
          # docs/shared-stores.md explains the limits.
          command:
            - etcd
            - --name=$(POD)
            - --data-dir=/var/lib/etcd/hsm
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --advertise-client-urls=https://$(POD).{{ include "hsm.domain" $it }}:2379
            - --initial-advertise-peer-urls=https://$(POD).{{ include "hsm.domain" $it }}:2380
            - --initial-cluster={{ join "," $members }}
            {{- range list "" "peer-" }}
            - --{{ . }}client-cert-auth
            - --{{ . }}trusted-ca-file=/secrets/ca.crt
            - --{{ . }}cert-file=/secrets/member.crt
            - --{{ . }}key-file=/secrets/member.key
            {{- end }}
            - --enable-grpc-gateway=false
            - --max-txn-ops=10000
            - --max-request-bytes=8388608
            - --quota-backend-bytes=8589934592
            - --auto-compaction-mode=revision
            - --auto-compaction-retention=10000
            - --pre-vote
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          readinessProbe:
            httpGet: {path: /health, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{ toJson .Values.etcd.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: secrets, mountPath: /secrets, readOnly: true}
      volumes:
        - name: secrets
          secret:
            secretName: {{ .Release.Name }}-etcd
            defaultMode: 0440
            items:
              {{- range list "ca.crt" "member.crt" "member.key" }}
              - {key: {{ . }}, path: {{ . }}}
              {{- end }}
---
{{ include "hsm.disruptionBudget" $it }}
{{- end }}
