# Shell functions for the operator in these tests. $HOME is the test's directory. Each shell has its
# own mount namespace.

mount --bind hosts /etc/hosts
mount --bind /dev/null /etc/resolv.conf

set_up_workstation() {
    cp -r "$TESTS/../../../../deploy" .
    mkdir pages target
    echo 'a page' >pages/index.html
    ln -s "$PACKAGES" target/dist
    ip route add 10.0.0.0/8 dev eth0
    # An external CA, which also certifies this host's servers.
    sh deploy/certificates.sh other IP:10.77.0.1,IP:127.0.0.1
}

# A new client, with a full handshake.
visit() {
    curl --silent --show-error --max-time 30 --cacert ca.pem "$@" https://www.example.org/
}

# connects ADDRESS PORT
connects() {
    timeout 3 bash -c ": </dev/tcp/$1/$2"
}

# Signs www.csr into www.pem. From then on, clients trust only that CA.
certify() {
    openssl x509 -req -in www.csr -CA other/tls/ca.crt -CAkey other/tls/ca.key -days 90 \
        -copy_extensions copy -out www.pem
    cp other/tls/ca.crt ca.pem
}

serve_acme() {
    echo '{"pebble": {"listenAddress": "10.77.0.1:14000", "httpPort": 80, "tlsPort": 443,
        "managementListenAddress": "127.0.0.1:15000",
        "certificate": "other/etcd/member.crt", "privateKey": "other/etcd/member.key"}}' >acme.json
    PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 exec pebble -config acme.json
}

trust_acme() {
    curl --silent --fail --cacert other/etcd/ca.crt https://127.0.0.1:15000/roots/0 >ca.pem
}

# kms ACTION REQUEST, signed with the access key that `hsm` has printed.
kms() {
    eval "$(grep ^export access-key)"
    key=$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY
    curl --silent --show-error --fail-with-body --cacert ca.pem --user "$key" \
        --aws-sigv4 aws:amz:us-east-1:kms --header "X-Amz-Target: TrentService.$1" \
        --header 'Content-Type: application/x-amz-json-1.1' --data "$2" https://hsm-kms.default.svc/
}

serve_kubernetes() {
    echo 'for-this-test,admin,1,system:masters' >tokens
    kubectl config set-cluster test --server https://127.0.0.1:6443 \
        --certificate-authority other/etcd/ca.crt
    kubectl config set-credentials test --token for-this-test
    kubectl config set-context test --cluster test --user test
    kubectl config use-context test
    etcd --data-dir kubernetes --unsafe-no-fsync &
    kube-apiserver --etcd-servers http://127.0.0.1:2379 --token-auth-file tokens \
        --bind-address 127.0.0.1 --advertise-address 10.77.0.1 \
        --tls-cert-file other/etcd/member.crt --tls-private-key-file other/etcd/member.key \
        --service-cluster-ip-range 10.96.0.0/24 --service-account-issuer test \
        --service-account-key-file other/etcd/link.crt \
        --service-account-signing-key-file other/etcd/link.key &
    until api /readyz; do sleep 1; done
    kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
    controllers=deployment,replicaset,statefulset,job,disruption
    kube-controller-manager --kubeconfig .kube/config --leader-elect=false --secure-port 0 \
        --controllers $controllers,garbagecollector,serviceaccount,pvc-protection
}

api() {
    path=$1
    shift
    curl --silent --show-error --fail-with-body --cacert other/etcd/ca.crt \
        --header 'Authorization: Bearer for-this-test' "$@" "https://127.0.0.1:6443$path"
}

# No kubelet serves `kubectl exec`. A pod's script `exec` enters its default container.
kubectl() {
    if [ "$1" != exec ]; then
        command kubectl "$@"
        return
    fi
    while [ "$2" != -- ]; do shift; done
    pod=$1
    shift 2
    sh "pods/$pod/exec" "$@"
}

# Records the operator's AWS calls for the test.
aws() {
    case "$1 $2" in
    's3 cp') install -D "$3" "s3/${4#s3://}" ;;
    'cloudformation deploy') printf '%s\n' "$@" | grep = >>parameters ;;
    *) return 1 ;;
    esac
}
