# `scale.py` changes the Gateway's class. Like our proxy, Traefik is a pod behind a load balancer.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge}
spec:
  gatewayClassName: traefik
  listeners: [{name: http, protocol: HTTP, port: 8000}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: traefik}
spec: {controllerName: traefik.io/gateway-controller}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: traefik}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: traefik}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: traefik, namespace: default}]
---
apiVersion: v1
kind: Service
metadata: {name: traefik, labels: {app.kubernetes.io/component: traefik}}
spec:
  type: LoadBalancer
  selector: {app.kubernetes.io/component: traefik}
  ports: [{port: 8000}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: traefik}
spec:
  replicas: 0
  selector: {matchLabels: {app.kubernetes.io/component: traefik}}
  template:
    metadata: {labels: {app.kubernetes.io/component: traefik}}
    spec:
      serviceAccountName: traefik
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: traefik
          image: localhost/traefik:1
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command:
            - traefik
            - --global.checkNewVersion=false
            - --entryPoints.web.address=:8000
            - --providers.kubernetesGateway
            # The default is two seconds. The provider's own throttle is off by default.
            - --providers.providersThrottleDuration=0
            - --providers.file.filename=/config/tls.yaml
          volumeMounts: [{name: config, mountPath: /config}]
      volumes:
        - name: config
          projected: {sources: [{configMap: {name: traefik}}, {secret: {name: traefik}}]}
---
# Without a default certificate, Traefik generates an RSA key for each change.
apiVersion: v1
kind: ConfigMap
metadata: {name: traefik}
data:
  tls.yaml: |
    tls:
      stores:
        default: {defaultCertificate: {certFile: /config/tls.crt, keyFile: /config/tls.key}}
