# All values with their defaults. docs/deploy.md leads through them.

image:
  # Where you have pushed the images of `cargo xtask images`, like registry.example.org/hsm.
  # With "localhost" they must have been loaded on each node.
  registry: localhost
  # The chart's appVersion if empty.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The sites, by the label of their key. Without any there are no proxies.
sites: {}
#  www:
#    hosts: [www.example.org]
#    to: http://web.default.svc:80
#    chain: ""        # certificates in PEM. Without them, and without acme, the private CA signs
#    acme: false
#    settings: {}     # further keys of [[site]], like hsts

privateCa:
  # Its certificates are valid for 820 days. Raise this number to renew them.
  serial: 1

acme:
  # A ReadWriteMany claim of yours, with working file locks. Without it each new pod would order
  # certificates anew, and soon reach the authority's limit.
  claim: ""

proxy:
  replicas: 2
  # Tables of docs/configuration.md, like {limits: {requests-per-ip: 50/s}}.
  settings:
    proxy: {workers: 2}
  # Files that the settings name, as /etc/hsm/NAME. They are in a ConfigMap: no secrets.
  files: {}
  service: {type: LoadBalancer, annotations: {}}
  resources: {requests: {cpu: 250m, memory: 128Mi}}
  nodeSelector: {}
  tolerations: []

engine:
  # "etcd": several pods, each with a copy of the store. "volume": one pod.
  store: etcd
  # Pods, if the store is etcd. Each runs two engines.
  replicas: 3
  # The pause between two pods of an upgrade: longer than your DNS keeps an old address.
  minReadySeconds: 45
  # "secret", or "custodians": then people unseal each pod that starts.
  unseal: secret
  # Waits for `hsm backup restore` instead of making a new cluster.
  restore: false
  # Keys and tables of engine.sample.toml, like {cluster: {stale-for: 4h}}. By default,
  # audit-retention.mib limits each of a pod's two audit logs to a quarter of storage.size.
  settings:
    worker-threads: 2
  # A block device or a local disk: the store does not work on NFS.
  storage: {size: 10Gi, className: ""}
  resources: {requests: {cpu: 250m, memory: 512Mi}}
  nodeSelector: {}
  tolerations: []

# Three members, for these engines alone.
etcd:
  image: gcr.io/etcd-development/etcd:v3.5.21
  storage: {size: 10Gi, className: ""}
  resources: {requests: {cpu: 100m, memory: 256Mi}}
  nodeSelector: {}
  tolerations: []

# hsm-kms, behind proxies of its own.
kms:
  enabled: false
  replicas: 2
  # Names in place of its Service's, and a chain in place of the private CA's certificate.
  hosts: []
  chain: ""
  # The crypto user of its proxies: "kmsproxy", or "web", which the public proxies use too.
  # If empty, it is kmsproxy, unless these proxies already run as web.
  proxyUser: ""
  # Keys and tables of hsm-kms.sample.toml.
  settings: {}
  service: {type: ClusterIP, annotations: {}}
  resources: {requests: {cpu: 100m, memory: 64Mi}}
  nodeSelector: {}
  tolerations: []

secrets:
  # Whether Helm makes the Secrets at the first installation. Turn it off for `helm template` and
  # Argo CD: they can't look up those that exist.
  create: true

networkPolicy:
  enabled: true
  # Peers, as a NetworkPolicy names them, that may read metrics: port 9443, of hsm-kms 9599.
  monitoring: []
  # Peers that may connect to the engines, besides this chart's.
  engineClients: []

clusterDomain: cluster.local
