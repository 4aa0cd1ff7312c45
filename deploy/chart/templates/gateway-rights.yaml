{{/* The metadata of a cluster-scoped object. */}}
{{- define "hsm.gateway.globalMetadata" -}}
name: hsm-gateway.{{ include "hsm.gateway.globalName" . }}
labels: {{- include "hsm.selector" (list . "gateway") | nindent 2 }}
{{- end }}

{{- if include "hsm.gateway.enabled" . }}
{{- $it := list . "gateway" }}
{{- $values := include "hsm.gateway.values" . | fromJson }}
{{- $name := printf "%s-gateway" .Release.Name }}
{{- $global := include "hsm.gateway.globalMetadata" . | fromYaml }}
{{- $account := dict "kind" "ServiceAccount" "name" $name "namespace" .Release.Namespace }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "hsm.metadata" $it | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {{- toYaml $global | nindent 2 }}
rules:
  - apiGroups: [gateway.networking.k8s.io]
    resources:
      [gatewayclasses, gateways, httproutes, grpcroutes, referencegrants, backendtlspolicies]
    verbs: [list, watch]
  - apiGroups: [gateway.networking.k8s.io]
    resources:
      - gatewayclasses/status
      - gateways/status
      - httproutes/status
      - grpcroutes/status
      - backendtlspolicies/status
    verbs: [patch]
  - {apiGroups: [""], resources: [namespaces, services], verbs: [list, watch]}
  # The CA certificates that policies and Gateways refer to.
  - {apiGroups: [""], resources: [configmaps], verbs: [get]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  - {apiGroups: [cert-manager.io], resources: [certificaterequests], verbs: [get, create, delete]}
  {{- if eq $values.secrets "import" }}
  - {apiGroups: [""], resources: [secrets], verbs: [get]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {{- toYaml $global | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $global.name }}}
subjects: [{{ toJson $account }}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "hsm.metadata" $it | nindent 2 }}
rules:
  {{- range $group, $resource := dict "" "services" "apps" "deployments"
    "policy" "poddisruptionbudgets" }}
  - apiGroups: [{{ quote $group }}]
    resources: [{{ $resource }}]
    verbs: [list, watch, create, patch, delete]
  {{- end }}
  # Certificate chains, and the state of their requests.
  - {apiGroups: [""], resources: [configmaps], verbs: [list, watch, create, patch, delete]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create]}
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ include "hsm.gateway.lease" . }}]
    verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "hsm.metadata" $it | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{{ toJson $account }}]
---
{{- /* Conditions for a volume `v`: those of every proxy, then gateway.proxy.extraVolumes. */}}
{{- $volumes := list "has(v.emptyDir)" "has(v.configMap)" }}
{{- $sources := list }}
{{- range (include "hsm.credentials" (list . "web") | fromYaml).projected.sources }}
{{- $keys := list }}
{{- range .secret.items }}{{ $keys = append $keys .key }}{{ end }}
{{- $sources = printf "s.secret.name == %q && s.secret.items.all(i, i.key in %s)"
  .secret.name (toJson $keys) | append $sources }}
{{- end }}
{{- $source := printf "has(s.secret) && has(s.secret.items) && size(s.secret.items) > 0 && (%s)"
  (join " || " $sources) }}
{{- $volumes = printf "has(v.projected) && v.projected.sources.all(s, %s)" $source
  | append $volumes }}
{{- range $volume := $values.proxy.extraVolumes }}
{{- range $kind, $source := omit $volume "name" }}
{{- $field := get (dict "secret" "secretName" "persistentVolumeClaim" "claimName") $kind }}
{{- $condition := printf "has(v.%s)" $kind }}
{{- if $field }}
{{- $condition = printf "%s && v.%s.%s == %q" $condition $kind $field (get $source $field) }}
{{- else if eq $kind "projected" }}
{{- fail "gateway.proxy.extraVolumes can't be projected: use secret and configMap volumes" }}
{{- end }}
{{- $volumes = append $volumes $condition }}
{{- end }}
{{- end }}
# RBAC alone would let the controller replace the chart's own objects, or start a pod that mounts
# the unseal secret and an engine's volume.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {{- toYaml $global | nindent 2 }}
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
    resourceRules:
      - apiGroups: ["", apps, policy]
        apiVersions: ["*"]
        resources: [configmaps, services, deployments, poddisruptionbudgets]
        operations: [CREATE, UPDATE, DELETE]
  matchConditions:
    - name: controller
      expression: >-
        request.userInfo.username == "system:serviceaccount:{{ .Release.Namespace }}:{{ $name }}"
  variables:
    - name: pods
      expression: >-
        object != null && object.kind == "Deployment" ? [dyn(object).spec.template.spec] : []
  validations:
    - message: hsm-gateway may change only its own objects
      expression: >-
        [object, oldObject].all(o, o == null || (o.kind == "ConfigMap"
          ? o.metadata.name.startsWith("hsm-gateway-certificate-")
          : o.metadata.?labels["hsm-proxy.example/gateway"].hasValue()))
    - message: a Gateway's proxies get no Kubernetes token
      expression: variables.pods.all(p, !p.?automountServiceAccountToken.orValue(true))
    - message: a Gateway's proxies may use only the volumes and Secrets that the chart gives them
      expression: >-
        variables.pods.all(p,
          p.?volumes.orValue([]).all(v, {{ join " || " $volumes }}) &&
          (p.containers + p.?initContainers.orValue([])).all(c,
            !has(c.envFrom) && c.?env.orValue([]).all(e, !has(e.valueFrom))))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {{- toYaml $global | nindent 2 }}
spec:
  policyName: {{ $global.name }}
  validationActions: [Deny]
{{- end }}
