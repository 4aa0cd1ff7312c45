# The steps of the Gateway API tests, for the shell of workstation.sh.

group=gateway.networking.k8s.io
proxies=--selector=app.kubernetes.io/component=gateway-proxy

# expect PATTERN COMMAND... One line of the command's output must match in full.
expect() {
    pattern=$1
    shift
    output=$("$@" 2>&1) || true
    printf '%s\n' "$output" | tr -d '\r' | grep -qxE -- "$pattern" && return
    printf '%s\nprinted no line "%s", but:\n%s\n' "$*" "$pattern" "$output" >&2
    return 1
}

# Like `expect`, but waits for up to three minutes.
await() {
    deadline=$(($(date +%s) + 180))
    while [ "$(date +%s)" -lt $deadline ]; do
        if expect "$@" 2>/dev/null; then return; fi
        sleep 0.5
    done
    expect "$@"
}

# await_gateway NAMESPACE NAME. Prints its address.
await_gateway() {
    await 'Programmed True Programmed' conditions "$1" "gateway/$2" .status
    kubectl --namespace "$1" get "gateway/$2" --output 'jsonpath={.status.addresses[0].value}'
}

# conditions NAMESPACE OBJECT PATH. Prints those that describe the object's current generation.
conditions() {
    kubectl --namespace "$1" get "$2" --output json | jq --raw-output "
        .metadata.generation as \$current | $3 | .conditions[]
        | select(.observedGeneration == \$current) | [.type, .status, .reason] | join(\" \")"
}

# route_conditions NAMESPACE NAME
route_conditions() {
    conditions "$1" "httproute/$2" '.status.parents[0]'
}

# Prints the name of the controller's pod that holds the Lease.
leader() {
    kubectl get leases --output 'jsonpath={.items[0].spec.holderIdentity}' | cut -d_ -f1
}

# get URL OPTION... Sends the request to the Gateway, whatever its host.
get() {
    curl --silent --show-error --include --max-time 30 --cacert ca.pem \
        --connect-to "::$(cat address):" "$@"
}

create_schemaless_crds() {
    for kind in GatewayClass Gateway HTTPRoute GRPCRoute ReferenceGrant BackendTLSPolicy; do
        plural=$(echo "${kind}s" | tr '[:upper:]' '[:lower:]' | sed 's/sss$/sses/; s/cys$/cies/')
        cat <<END
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: $plural.$group
  annotations: {api-approved.kubernetes.io: "unapproved, for a test"}
spec:
  group: $group
  names: {kind: $kind, plural: $plural}
  scope: $([ $kind = GatewayClass ] && echo Cluster || echo Namespaced)
  versions:
END
        for version in 'v1, storage: true' 'v1beta1, storage: false'; do
            echo "    - {name: $version, served: true, subresources: {status: {}}, schema:
                {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}"
        done
    done | kubectl create --filename -
}

# backend NAMESPACE NAME PORT. Prints a Service for a port of backends.py.
backend() {
    cat <<END
---
apiVersion: v1
kind: Service
metadata: {name: $2, namespace: $1}
spec: {ports: [{port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: $2, namespace: $1, labels: {kubernetes.io/service-name: $2}}
addressType: IPv4
endpoints: [{addresses: [10.77.0.1]}]
ports: [{name: "", port: $3}]
END
}

# The steps of the test in CI.

enable_the_controller() {
    helm upgrade hsm deploy/chart --reuse-values \
        --set gateway.enabled=true,gateway.proxy.replicas=1
    label=www-1-$(printf www.example.org | sha256sum | cut -c-8)
    # shellcheck disable=SC2016
    kubectl exec hsm-engine-0 -- sh -ec '
        web() { hsm --user web --password-file /tmp/web "$@"; }
        web object show "$1" --out /tmp/www.pem
        web site add --cert /tmp/www.pem' sh "$label"
}

create_the_gateway() {
    {
        for name in shop blog; do
            printf -- '---\n{apiVersion: v1, kind: Namespace, metadata: {name: %s}}\n' $name
        done
        backend shop blue 81
        backend shop green 82
        backend shop orders 83
        backend shop idle 81 | sed 's/^endpoints: .*/endpoints: []/'
        backend blog green 82
        echo ---
        cat "$TESTS/gateway/tenants.yaml"
    } | kubectl create --filename -
    await_gateway shop edge >address
    await 'green GET /' get http://blog.example.org/
}

check_routing() {
    site=http://www.example.org
    await 'blue GET /' get $site/
    expect 'host: www.example.org' get $site/
    expect 'blue GET /' get http://a.b.shop.example.org/
    expect 'HTTP/1.1 404 .*' get http://shop.example.org/
    expect 'green GET /cart' get $site/cart
    expect 'green GET /cart/1' get $site/cart/1
    expect 'blue GET /cartoon' get $site/cartoon
    expect 'green GET /exact' get $site/exact
    expect 'blue GET /exact/' get $site/exact/
    expect 'green GET /' get $site/ --header 'x-canary: yes'
    expect 'blue GET /' get $site/ --header 'x-canary: YES'
    expect 'green GET /\?canary=yes' get "$site/?canary=yes"
    expect 'green DELETE /' get $site/ --request DELETE
    expect 'HTTP/1.1 301 .*' get $site/moved/1
    expect '[Ll]ocation: http://example.net/moved/1' get $site/moved/1
    expect 'HTTP/1.1 503 .*' get $site/idle

    # The longer prefix wins, although its rule comes later.
    get $site/cart/old/1 --header 'X-List: first' --header 'X-Private: 1' >response
    expect 'blue GET /new/1' cat response
    expect 'first, ?second' sh -c 'sed -n "s/^x-list: //p" response | paste -sd,'
    expect 0 grep -c x-private response
    grep -xF "x-text: \$host \${uri} \"'''\\ [[site]]" response

    get "$site/split?[1-40]" >response
    expect 40 grep -c '^HTTP/1.1 200' response
    expect 'blue GET .*' cat response
    expect 'green GET .*' cat response
}

check_https() {
    await 'blue GET /' get https://www.example.org/
    expect 'x-forwarded-proto: https' get https://www.example.org/
    expect 'HTTP/2 404 ?' get https://www.example.org/ --header 'Host: blog.example.org'
}

# check_grpc PYTHON
check_grpc() {
    call="$1 $TESTS/gateway/backends.py call $(cat address)"
    # shellcheck disable=SC2086
    await '/shop.Orders/Place answered' $call /shop.Orders/Place
    # shellcheck disable=SC2086
    expect UNIMPLEMENTED $call /shop.Orders/Cancel
}

check_status() {
    await 'Accepted True Accepted' conditions default gatewayclass/hsm .status
    await 'Accepted True Accepted' route_conditions shop site
    await 'ResolvedRefs True ResolvedRefs' conditions shop grpcroute/orders '.status.parents[0]'
    await 'Programmed True Programmed' conditions shop gateway/edge '.status.listeners[1]'
    await 'ResolvedRefs False InvalidCertificateRef' \
        conditions shop gateway/edge '.status.listeners[3]'
    await 1 kubectl --namespace shop get gateway/edge \
        --output 'jsonpath={.status.listeners[1].attachedRoutes}'
}

check_isolation() {
    await 'ResolvedRefs False BackendNotFound' route_conditions blog typo
    expect 'HTTP/1.1 500 .*' get http://typo.example.org/
    await 'ResolvedRefs False RefNotPermitted' route_conditions blog borrower
    expect 'HTTP/1.1 500 .*' get http://borrower.example.org/
    await 'Accepted False NotAllowedByListeners' route_conditions blog guest
    expect 'blue GET /guest' get https://www.example.org/guest
    await 'Accepted False UnsupportedValue' route_conditions blog pattern
    expect 'green GET /' get http://blog.example.org/
}

check_changes() {
    kubectl create --filename - <<END
apiVersion: $group/v1beta1
kind: ReferenceGrant
metadata: {name: blog, namespace: shop}
spec:
  from: [{group: $group, kind: HTTPRoute, namespace: blog}]
  to: [{group: "", kind: Service, name: blue}]
END
    await 'blue GET /' get http://borrower.example.org/
    kubectl --namespace shop delete referencegrant blog
    await 'HTTP/1.1 500 .*' get http://borrower.example.org/

    backend shop idle 82 | kubectl apply --filename - 2>&1
    await 'green GET /idle' get http://www.example.org/idle
    # The backend answers all plain requests, and fails all handshakes.
    for attempt in 'v1, kind: Service=500' 'core, kind: Service=50[234]' '"", kind: service=500'; do
        kubectl apply --filename - <<END
apiVersion: $group/v1
kind: BackendTLSPolicy
metadata: {name: idle, namespace: shop}
spec:
  targetRefs: [{name: idle, group: ${attempt%=*}}]
  validation: {hostname: idle.example, wellKnownCACertificates: System}
END
        await "HTTP/1.1 ${attempt#*=} .*" get http://www.example.org/idle
    done
    kubectl --namespace blog delete httproute posts
    await 'HTTP/1.1 404 .*' get http://blog.example.org/
}

check_rights() {
    kubectl get pods $proxies --output json >pods.json
    expect 1 jq '.items | length' pods.json
    expect 0 grep -c serviceAccountToken pods.json
    if connects "$(jq --raw-output '.items[0].status.podIP' pods.json)" 9443; then
        echo "the network policy admits clients to the proxy's admin port" >&2
        return 1
    fi

    kubectl get deployments $proxies --output json | jq '.items[0]
        | .metadata |= {name: "a", labels}
        | .spec.template.spec.volumes += [{name: "a", secret: {secretName: "hsm-unseal"}}]
    ' >with-unseal.json
    controller='kubectl --as system:serviceaccount:default:hsm-gateway'
    # shellcheck disable=SC2086
    {
        expect '.*Forbidden.*' $controller get secret hsm-unseal
        expect '.*only its own objects' $controller delete service hsm-engine --dry-run=server
        expect '.*only its own objects' $controller delete configmap hsm-scripts --dry-run=server
        expect '.*only the volumes and Secrets.*' \
            $controller create --dry-run=server --filename with-unseal.json
    }
}

uninstall() {
    helm uninstall hsm
    expect 'Programmed Unknown Pending' conditions shop gateway/edge .status
    await 'No resources found.*' kubectl get deployments,services,poddisruptionbudgets $proxies
}

# The steps of the test under load.

create_backend_pods() {
    image=$(kubectl get jobs --output 'jsonpath={.items[0].spec.template.spec.containers[0].image}')
    kubectl delete --filename "$TESTS/kubernetes/upstream.yaml"
    sed "s|IMAGE|$image|" "$TESTS/gateway/pods.yaml" | kubectl create --filename -
    kubectl rollout status deployment/web --timeout 5m
}

reuse_connections() {
    for version in --http1.1 --http2; do
        until [ -e finished ]; do
            curl --silent --show-error --max-time 30 --cacert ca.pem --rate 20/s $version \
                'https://www.example.org/?[1-200]' || true
        done &
    done
    wait
    touch drained
}

check_reused_connections() {
    touch finished
    await drained ls drained
    if grep -vx 'a page' reuse.log >&2; then return 1; fi
    expect '[1-9][0-9]+' grep -c . reuse.log
    echo "$(wc -l <reuse.log) requests on reused connections, none failed"
}

# Changes the route under load, and adds and removes another. Each change must take effect.
change_routes() {
    for _ in 1 2 3; do
        mark=$(date +%s%N)
        kubectl patch httproute www --type merge --patch "spec: {rules: [{
            backendRefs: [{name: web, port: 80}], filters: [{type: ResponseHeaderModifier,
            responseHeaderModifier: {set: [{name: x-mark, value: '$mark'}]}}]}]}"
        kubectl create --filename - <<END
apiVersion: $group/v1
kind: HTTPRoute
metadata: {name: other}
spec:
  parentRefs: [{name: www}]
  rules: [{matches: [{path: {value: /$mark}}], backendRefs: [{name: absent, port: 80}]}]
END
        await "x-mark: $mark" visit --include
        kubectl delete httproute other
    done
}

# roll SELECTOR, which matches a Deployment and its pods. Waits until the old pods are gone.
roll() {
    old=$(kubectl get pods "$1" --output name)
    deployment=$(kubectl get pods "$1" --output 'jsonpath={.items[0].metadata.generateName}')
    deployment=deployment/${deployment%-*-}
    kubectl rollout restart "$deployment"
    kubectl rollout status "$deployment" --timeout 5m
    # shellcheck disable=SC2086
    kubectl wait --for delete --timeout 5m $old
}

roll_backends() {
    roll --selector=app=web
}

roll_proxies() {
    roll $proxies
}

delete_an_engine_pod() {
    kubectl delete pod hsm-engine-0
    kubectl wait --for create --timeout 5m pod/hsm-engine-0
    kubectl wait --for condition=Ready --timeout 5m pod/hsm-engine-0
}

restart_the_controller() {
    roll --selector=app.kubernetes.io/component=gateway
    change_routes
}
