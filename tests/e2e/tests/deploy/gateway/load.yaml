# Values for the test under load, in addition to those of docs/gateway.md.
engine: {replicas: 2, minReadySeconds: 0, resources: {requests: {cpu: 10m}}}
etcd: {resources: {requests: {cpu: 10m}}}
gateway:
  proxy:
    resources: {requests: {cpu: 10m}}
    settings:
      acme: {directory: "https://10.77.0.1:14000/dir", ca: /etc/hsm/authority, retry: 3s}
