# All values with their defaults. See docs/kubernetes.md.

image:
  # The registry with the images of a release or of `cargo xtask images`, such as
  # registry.example.org/hsm. With "localhost", the images must be preloaded on each node.
  registry: localhost
  # The chart's appVersion if empty.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Sites, indexed by the label of their key. Without sites, no proxies are deployed.
sites: {}
#  www:
#    hosts: [www.example.org]
#    to: http://web.default.svc:80
#    chain: ""        # PEM chain. If empty and acme is false, the private CA issues one.
#    acme: false
#    settings: {}     # additional [[site]] keys, such as hsts

privateCa:
  # Its certificates last 820 days, and renew themselves. Raise this number to replace them.
  serial: 1

acme:
  # An existing ReadWriteMany claim with working file locks. Without it, each new pod would order
  # new certificates and soon hit the CA's rate limit. Its root must be writable by uid 990 or
  # gid 990: on NFS, set that on the server, because most drivers don't apply fsGroup there.
  claim: ""

proxy:
  replicas: 2
  # Tables of docs/configuration.md, like {limits: {requests-per-ip: 50/s}}. acme.challenge
  # defaults to http-01.
  settings:
    proxy: {workers: 2}
  # Files that the settings refer to, mounted as /etc/hsm/NAME. No secrets: this is a ConfigMap.
  files: {}
  service: {type: LoadBalancer, loadBalancerClass: "", annotations: {}}
  # With this memory request, the memory limit defaults to 1Gi. With another, set a limit too.
  resources: {requests: {cpu: 250m, memory: 128Mi}}
  # Additional volumes and their mounts, such as a Secret or static files.
  extraVolumes: []
  extraVolumeMounts: []
  podAnnotations: {}
  affinity: {}
  nodeSelector: {}
  tolerations: []

engine:
  # "etcd": several pods, each with a copy of the store. "volume": one pod.
  store: etcd
  # Pods, if the store is etcd. Each runs two engines.
  replicas: 3
  # Delay between pods in a rolling upgrade. Must exceed the time that DNS caches an old address.
  minReadySeconds: 45
  # "secret", or "custodians" to unseal each pod manually when it starts.
  unseal: secret
  # Waits for `hsm backup restore` instead of creating a new cluster.
  restore: false
  # Keys and tables of engine.sample.toml, like {cluster: {stale-for: 4h}}. By default,
  # audit-retention.mib limits each of a pod's two audit logs to a quarter of storage.size.
  settings:
    worker-threads: 2
  # A block device or a local disk: the store does not work on NFS.
  storage: {size: 10Gi, className: ""}
  resources: {requests: {cpu: 250m, memory: 512Mi}}
  # Mounted in the containers engine and admin, such as a volume for backups.
  extraVolumes: []
  extraVolumeMounts: []
  podAnnotations: {}
  affinity: {}
  nodeSelector: {}
  tolerations: []

# A dedicated etcd cluster with three members.
etcd:
  image: gcr.io/etcd-development/etcd:v3.5.37
  storage: {size: 10Gi, className: ""}
  resources: {requests: {cpu: 100m, memory: 256Mi}}
  podAnnotations: {}
  affinity: {}
  nodeSelector: {}
  tolerations: []

# hsm-kms, behind its own proxies.
kms:
  enabled: false
  replicas: 2
  # Override the Service's host names and the certificate from the private CA.
  hosts: []
  chain: ""
  # The crypto user of its proxies: "kmsproxy", or "web", which the public proxies use too.
  # If empty, it is kmsproxy, unless these proxies already run as web.
  proxyUser: ""
  # Keys and tables of hsm-kms.sample.toml.
  settings: {}
  service: {type: ClusterIP, loadBalancerClass: "", annotations: {}}
  resources: {requests: {cpu: 100m, memory: 64Mi}}
  extraVolumes: []
  extraVolumeMounts: []
  podAnnotations: {}
  affinity: {}
  nodeSelector: {}
  tolerations: []

# The Gateway API controller, hsm-gateway. It requires the API's CRDs: see docs/gateway.md.
gateway:
  enabled: false
  # The GatewayClass. If empty, it is named after the release.
  className: ""
  # "import" lets the controller read all Secrets, and copy listeners' keys into the engines.
  secrets: none
  # Keys of hsm-gateway.sample.toml, like {max-gateways: 200}.
  settings: {}
  resources: {requests: {cpu: 50m, memory: 64Mi}}
  podAnnotations: {}
  affinity: {}
  nodeSelector: {}
  tolerations: []
  # Each Gateway's Service and proxies. The values are those of `proxy` above. In a dual-stack
  # cluster, set ipFamilyPolicy to PreferDualStack.
  service: {type: LoadBalancer, loadBalancerClass: "", ipFamilyPolicy: "", annotations: {}}
  proxy:
    # "auto" leaves each Deployment's size to an autoscaler, or to kubectl scale.
    replicas: 2
    settings:
      proxy: {workers: 2}
    files: {}
    # The memory limit has the same default as in proxy.resources.
    resources: {requests: {cpu: 250m, memory: 128Mi}}
    extraVolumes: []
    extraVolumeMounts: []
    podAnnotations: {}
    affinity: {}
    nodeSelector: {}
    tolerations: []

secrets:
  # Whether Helm creates the Secrets on first install. Disable it for `helm template` and Argo CD,
  # which can't look up existing Secrets.
  create: true

networkPolicy:
  enabled: true
  # NetworkPolicy peers that may scrape metrics (port 9443; 9599 for hsm-kms).
  monitoring: []
  # Peers that may connect to the engines, besides this chart's.
  engineClients: []

clusterDomain: cluster.local
# Set this if the pods' only or first address is an IPv6 address.
ipv6: false
