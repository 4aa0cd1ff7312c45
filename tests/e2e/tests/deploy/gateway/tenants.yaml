# One Gateway, and the routes of the tenants shop and blog. `backend` in steps.sh creates their
# Services.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge, namespace: shop}
spec:
  gatewayClassName: hsm
  listeners:
    - {name: http, protocol: HTTP, port: 80, allowedRoutes: {namespaces: {from: All}}}
    - name: https
      protocol: HTTPS
      port: 443
      hostname: www.example.org
      tls: {options: {hsm-proxy.example/certificate: cluster}}
    - name: rpc
      protocol: HTTPS
      port: 50051
      hostname: www.example.org
      tls: {options: {hsm-proxy.example/certificate: cluster}}
      allowedRoutes: {kinds: [{kind: GRPCRoute}]}
    - name: secret
      protocol: HTTPS
      port: 8443
      hostname: secret.example.org
      tls: {certificateRefs: [{name: key}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: site, namespace: shop}
spec:
  parentRefs: [{name: edge}]
  hostnames: [www.example.org, "*.shop.example.org"]
  rules:
    - backendRefs: [{name: blue, port: 80}]
    - matches:
        - path: {type: PathPrefix, value: /cart}
        - path: {type: Exact, value: /exact}
        - headers: [{name: X-Canary, value: "yes"}]
        - queryParams: [{name: canary, value: "yes"}]
        - method: DELETE
      backendRefs: [{name: green, port: 80}]
    - matches: [{path: {value: /cart/old}}]
      filters:
        - type: URLRewrite
          urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /new}}
        - type: RequestHeaderModifier
          requestHeaderModifier:
            set: [{name: X-Text, value: "$host ${uri} \"'''\\ [[site]]"}]
            add: [{name: X-List, value: second}]
            remove: [X-Private]
      backendRefs: [{name: blue, port: 80}]
    - matches: [{path: {value: /moved}}]
      filters: [{type: RequestRedirect, requestRedirect: {hostname: example.net, statusCode: 301}}]
    - matches: [{path: {value: /split}}]
      backendRefs:
        - {name: blue, port: 80, weight: 1}
        - {name: green, port: 80, weight: 1}
        - {name: idle, port: 80, weight: 0}
    - matches: [{path: {value: /idle}}]
      backendRefs: [{name: idle, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: orders, namespace: shop}
spec:
  parentRefs: [{name: edge, sectionName: rpc}]
  rules:
    - matches: [{method: {service: shop.Orders, method: Place}}]
      backendRefs: [{name: orders, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: posts, namespace: blog}
spec:
  parentRefs: [{name: edge, namespace: shop}]
  hostnames: [blog.example.org]
  rules:
    - backendRefs: [{name: green, port: 80}]
---
# Each of the following routes has a mistake, or asks for what its tenant may not have.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: borrower, namespace: blog}
spec:
  parentRefs: [{name: edge, namespace: shop}]
  hostnames: [borrower.example.org]
  rules:
    - backendRefs: [{name: blue, namespace: shop, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: guest, namespace: blog}
spec:
  parentRefs: [{name: edge, namespace: shop, sectionName: https}]
  rules:
    - matches: [{path: {value: /guest}}]
      backendRefs: [{name: green, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: pattern, namespace: blog}
spec:
  parentRefs: [{name: edge, namespace: shop}]
  hostnames: [pattern.example.org]
  rules:
    - matches: [{path: {type: RegularExpression, value: "/("}}]
      backendRefs: [{name: green, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: typo, namespace: blog}
spec:
  parentRefs: [{name: edge, namespace: shop}]
  hostnames: [typo.example.org]
  rules:
    - backendRefs: [{name: gren, port: 80}]
