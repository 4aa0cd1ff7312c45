# cert-manager's usual setup, with a redirect to HTTPS. The backend of /echo has pods.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: www, annotations: {cert-manager.io/issuer: acme}}
spec:
  gatewayClassName: hsm
  listeners:
    - {name: http, protocol: HTTP, port: 80}
    - name: https
      protocol: HTTPS
      port: 443
      hostname: www.example.org
      tls: {certificateRefs: [{name: www}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: redirect}
spec:
  parentRefs: [{name: www, sectionName: http}]
  rules: [{filters: [{type: RequestRedirect, requestRedirect: {scheme: https}}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: www}
spec:
  parentRefs: [{name: www, sectionName: https}]
  rules:
    - backendRefs: [{name: pages, port: 80}]
    - {matches: [{path: {value: /echo}}], backendRefs: [{name: echo, port: 443}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: echo}
spec:
  targetRefs: [{group: "", kind: Service, name: echo}]
  validation:
    hostname: echo.internal
    caCertificateRefs: [{group: "", kind: ConfigMap, name: echo-ca}]
---
apiVersion: v1
kind: Service
metadata: {name: echo}
spec:
  selector: {app: echo}
  ports: [{port: 443, targetPort: 8443}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: echo}
spec:
  replicas: 0
  selector: {matchLabels: {app: echo}}
  template:
    metadata: {labels: {app: echo}}
    spec:
      containers:
        - name: echo
          image: localhost/echo:1
          command: [sh, -c, exec echo-basic >/dev/null]
          env:
            - {name: TLS_SERVER_CERT, value: /tls/tls.crt}
            - {name: TLS_SERVER_PRIVKEY, value: /tls/tls.key}
            - {name: TLS_CLIENT_CACERTS, value: /tls/clients.crt}
          readinessProbe: {tcpSocket: {port: 8443}, periodSeconds: 1}
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          volumeMounts: [{name: tls, mountPath: /tls}]
      volumes: [{name: tls, secret: {secretName: echo}}]
