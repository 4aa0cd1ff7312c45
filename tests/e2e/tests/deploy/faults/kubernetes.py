"""Serves one Gateway, whose only proxy is this host.

A real API server would cost each cell a quarter of a minute.
"""

import base64
import pathlib
import socket
import threading

from api_server import ApiServer

api = ApiServer(6443)
files = {"tls.crt": "ca/server.pem", "tls.key": "ca/server.key"}
data = {key: base64.b64encode(pathlib.Path(files[key]).read_bytes()).decode() for key in files}
api.put(("secrets", "default", "site"), type="kubernetes.io/tls", data=data)
api.put(("gatewayclasses", "", "hsm"), spec={"controllerName": "hsm-proxy.example/test"})
tls = {"hostname": "localhost", "tls": {"certificateRefs": [{"name": "site"}]}}
listeners = [
    {"name": "http", "protocol": "HTTP", "port": 8080},
    {"name": "https", "protocol": "HTTPS", "port": 8445, **tls},
]
api.put(("gateways", "default", "edge"), spec={"gatewayClassName": "hsm", "listeners": listeners})

with api.changed:
    [(_, namespace, service)] = api.changed.wait_for(lambda: api.keys("services"))
proxy = {"addresses": ["127.0.0.1"], "targetRef": {"name": socket.gethostname()}}
api.put(
    ("endpointslices", namespace, service),
    metadata={"labels": {"kubernetes.io/service-name": service}},
    addressType="IPv4",
    endpoints=[{**proxy, "conditions": {"ready": True}}],
)
threading.Event().wait()
