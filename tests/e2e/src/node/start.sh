#!/bin/sh
# Starts a one-node Kubernetes cluster in the namespaces of runtime/sandbox.sh, and exits when it is
# ready. It writes `kubeconfig`, the logs and the history of all pods to the current directory.
# With the argument `api-server` or `kubelet`, it only starts that again.
#
#   ADDRESS    the node's address
#   DNS_CACHE  the seconds for which DNS caches an answer
#
# Pods are in 10.78.0.0/24, Services in 10.96.0.0/24, and load balancers in 10.79.0.0/24.
set -eu
here=$(dirname "$0")
export KUBECONFIG="$PWD/kubeconfig"
# Less garbage collection and fewer spinning threads save CPU time.
export GOGC=400 GOMAXPROCS=1

# Linux schedules by session, and each container has its own. Without theirs, these would starve.
start() {
    setsid "$@" >"$1.log" 2>&1 </dev/null &
    echo $! >"$1.pid"
}

configure_kernel() {
    if [ ! -x bin/runc ] || [ -n "$(ip route show default)" ]; then
        echo 'start.sh must run in a sandbox, without a default route' >&2
        exit 1
    fi
    # The kubelet insists on these values, and reads them from private files.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        copy=$(mktemp -p /run)
        echo "${setting#*=}" >"$copy"
        mount --bind "$copy" "/proc/sys/${setting%=*}"
    done
    echo 1 >/proc/sys/net/ipv4/ip_forward
    # Packets need a route before kube-proxy's rules can translate them.
    ip route add 10.96.0.0/24 dev eth0
}

# All components and the test share one certificate, which has every permission.
create_credentials() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 \
        -subj /O=system:masters/CN=admin -addext "subjectAltName=IP:$ADDRESS" \
        -keyout tls.key -out tls.crt 2>/dev/null
    openssl req -x509 -key tls.key -CA tls.crt -CAkey tls.key -days 2 -subj /CN=api \
        -addext "subjectAltName=IP:$ADDRESS,IP:10.96.0.1" -addext basicConstraints=CA:FALSE \
        -out api.crt
    cat >kubeconfig <<END
apiVersion: v1
kind: Config
clusters:
  - name: test
    cluster: {server: "https://$ADDRESS:6443", certificate-authority: $PWD/tls.crt}
users: [{name: test, user: {client-certificate: $PWD/tls.crt, client-key: $PWD/tls.key}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
current-context: test
END
}

start_api_server() {
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$ADDRESS" \
        --tls-cert-file api.crt --tls-private-key-file tls.key --client-ca-file tls.crt \
        --authorization-mode RBAC --service-cluster-ip-range 10.96.0.0/24 \
        --service-account-issuer test --service-account-key-file tls.crt \
        --service-account-signing-key-file tls.key \
        --kubelet-client-certificate tls.crt --kubelet-client-key tls.key \
        --kubelet-preferred-address-types InternalIP --enable-priority-and-fairness=false \
        --feature-gates SizeBasedListCostEstimate=false
}

await_api_server() {
    until curl -fs --cacert tls.crt --cert tls.crt --key tls.key "https://$ADDRESS:6443/readyz"; do
        sleep 0.5
    done
}

start_containerd() {
    mkdir cni
    cat >cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam":
  {"type": "host-local", "subnet": "10.78.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
    cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
disable_apparmor = true
disable_cgroup = true
restrict_oom_score_adj = true
cni = {bin_dir = "$TOOLS/containerd/usr/lib/cni", conf_dir = "$PWD/cni"}
END
    start containerd --config containerd.toml
}

start_controllers() {
    controllers=deployment,replicaset,statefulset,job,disruption,garbagecollector,namespace
    controllers=$controllers,serviceaccount,root-ca-cert-publisher,endpointslice,nodelifecycle
    controllers=$controllers,persistentvolume-binder,pvc-protection
    # On a busy machine, a late heartbeat would make all pods unready.
    start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
        --node-monitor-grace-period 1h \
        --flex-volume-plugin-dir "$PWD/plugins" --root-ca-file tls.crt --controllers $controllers
    start kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
}

start_kubelet() {
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: false}, x509: {clientCAFile: $PWD/tls.crt}}
tlsCertFile: $PWD/tls.crt
tlsPrivateKeyFile: $PWD/tls.key
clusterDNS: [$ADDRESS]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: $PWD/plugins
# Leave the machine alone, and ignore its state.
cgroupsPerQOS: false
enforceNodeAllocatable: []
protectKernelDefaults: true
oomScoreAdj: 0
makeIPTablesUtilChains: false
failSwapOn: false
localStorageCapacityIsolation: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
END
    start kubelet --config kubelet.yaml --kubeconfig kubeconfig --node-ip "$ADDRESS" \
        --hostname-override node
}

start_network() {
    start kube-proxy --kubeconfig kubeconfig --hostname-override node --proxy-mode nftables \
        --cluster-cidr 10.78.0.0/24 --oom-score-adj 0 --conntrack-max-per-core 0 \
        --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
    cat >Corefile <<END
. {
    bind $ADDRESS
    kubernetes cluster.local in-addr.arpa {
        kubeconfig $KUBECONFIG test
        ttl $DNS_CACHE
    }
    $([ "$DNS_CACHE" = 0 ] || echo cache "$DNS_CACHE")
}
END
    start coredns -conf Corefile
    start python3 "$here/network.py" "https://$ADDRESS:6443"
}

# Prints a default StorageClass, and more local volumes than a test needs: none is reused.
volumes() {
    cat <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
END
    for number in $(seq 16); do
        mkdir -p "/var/lib/volumes/$number"
        cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: local-$number}
spec:
  storageClassName: local
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce, ReadWriteMany]
  local: {path: /var/lib/volumes/$number}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]
END
    done
}

if [ "${1-}" = api-server ]; then
    start_api_server
    await_api_server
    exit
fi
if [ "${1-}" = kubelet ]; then
    umask 022
    start_kubelet
    exit
fi

umask 022
configure_kernel
create_credentials
start etcd --data-dir /var/lib/etcd --unsafe-no-fsync
start_api_server
start_containerd
await_api_server
start_controllers
start_kubelet
start_network
volumes | kubectl create --validate=false --filename -
kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
for object in serviceaccount/default node/node; do
    kubectl wait --for create --timeout 5m $object
done
kubectl wait --for condition=Ready --timeout 5m node/node
# Helm reports the failures of its hooks.
while :; do
    kubectl get pods --selector 'app.kubernetes.io/component!=gateway-hook' --watch --output json ||
        sleep 1
done >pods.json 2>history.log &
