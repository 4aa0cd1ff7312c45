"""scale.py COUNT create|hsm|traefik

`create` adds routes until there are COUNT, each with its own host name, and a Service for every
ten. The other commands give the Gateway of scale.yaml that class, start its controller, and wait
until it serves all routes and is idle. Then they time further routes, from the request that creates
them to their first 200. Only one controller runs at a time, because each watches all routes.
"""

import contextlib
import http.client
import http.server
import json
import os
import pathlib
import ssl
import statistics
import subprocess
import sys
import threading
import time
import urllib.parse

GROUP = "gateway.networking.k8s.io/v1"
OBJECTS = f"/apis/{GROUP}/namespaces/default"
SAMPLES = 21
BACKEND_PORT = 8001
# For each class, the Deployment of its controller, and its pods' components and programs.
DEPLOYMENTS = {"hsm": "hsm-gateway", "traefik": "traefik"}
PROGRAMS = {
    "hsm": [("gateway", "hsm-gateway"), ("gateway-proxy", "hsm-proxy")],
    "traefik": [("traefik", "traefik")],
}


def kubectl(line):
    return subprocess.check_output(["kubectl", *line.split()], text=True)


def connect():
    config = json.loads(kubectl("config view --minify --output json"))
    cluster = config["clusters"][0]["cluster"]
    user = config["users"][0]["user"]
    tls = ssl.create_default_context(cafile=cluster["certificate-authority"])
    tls.load_cert_chain(user["client-certificate"], user["client-key"])
    server = urllib.parse.urlsplit(cluster["server"]).netloc
    connection = http.client.HTTPSConnection(server, context=tls, timeout=120)
    connection.connect()
    return connection


def call(method, path, body=None):
    API.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
    response = API.getresponse()
    reply = json.load(response)
    # `create` runs repeatedly, so some objects exist already.
    assert response.status in (200, 201, 409), reply
    return reply


def post(path, version, kind, name, labels=None, **fields):
    metadata = {"name": name, "labels": labels}
    call("POST", path, {"apiVersion": version, "kind": kind, "metadata": metadata, **fields})


def add_route(name, service, labels=None):
    backend = {"name": service, "port": 80}
    spec = {
        "parentRefs": [{"name": "edge"}],
        "hostnames": [f"{name}.example.org"],
        "rules": [{"matches": [{"path": {"value": "/app"}}], "backendRefs": [backend]}],
    }
    post(f"{OBJECTS}/httproutes", GROUP, "HTTPRoute", name, labels, spec=spec)


def add_service(name):
    # Headless, because the node has only 254 cluster IPs.
    spec = {"clusterIP": "None", "ports": [{"name": "http", "port": 80}]}
    post("/api/v1/namespaces/default/services", "v1", "Service", name, spec=spec)
    post(
        "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
        "discovery.k8s.io/v1",
        "EndpointSlice",
        name,
        {"kubernetes.io/service-name": name},
        addressType="IPv4",
        endpoints=[{"addresses": [ADDRESS], "conditions": {"ready": True}}],
        ports=[{"name": "http", "port": BACKEND_PORT}],
    )


def create(count):
    scale("hsm", 0)
    for number in range(count):
        if number % 10 == 0:
            add_service(f"service-{number // 10}")
        add_route(f"route-{number}", f"service-{number // 10}")


def until(what, condition, pause=0.5):
    deadline = time.monotonic() + 800
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(pause)
    return result


def select(resource, component):
    selector = f"labelSelector=app.kubernetes.io/component%3D{component}"
    return call("GET", f"/api/v1/namespaces/default/{resource}?{selector}")["items"]


def load_balancer(component):
    for service in select("services", component):
        for ingress in service["status"]["loadBalancer"].get("ingress", []):
            return ingress["ip"]
    return None


def scale(name, replicas):
    kubectl(f"scale deployment/{DEPLOYMENTS[name]} --replicas {replicas}")
    component, _ = PROGRAMS[name][0]
    until("the controller scales", lambda: len(select("pods", component)) == replicas)


def pod_process(component, program):
    """Returns the directory in /proc. A container's mounts contain the uid of its pod."""
    uids = [pod["metadata"]["uid"] for pod in select("pods", component)]
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_named = (process / "comm").read_text().strip() == program
            if is_named and any(uid in (process / "mountinfo").read_text() for uid in uids):
                return process
    return None


def serves(client, route):
    try:
        client.request("GET", "/app", headers={"Host": f"{route}.example.org"})
        response = client.getresponse()
        response.read()
        return response.status == 200
    except (OSError, http.client.HTTPException):
        client.close()
        return False


def has_status(name, route):
    parents = call("GET", f"{OBJECTS}/httproutes/{route}").get("status", {}).get("parents", [])
    return any(parent["controllerName"].startswith(name) for parent in parents)


def cpu_seconds(processes):
    rows = [(process / "stat").read_text().split() for process in processes]
    return sum(int(row[13]) + int(row[14]) for row in rows) / os.sysconf("SC_CLK_TCK")


def is_idle(processes):
    before = cpu_seconds(processes)
    time.sleep(0.5)
    return cpu_seconds(processes) - before < 0.015


def mebibytes(processes, field):
    texts = [(process / "status").read_text() for process in processes]
    return " + ".join(f"{int(text.split(field + ':')[1].split()[0]) / 1024:.1f}" for text in texts)


def measure(name, count):
    kubectl(f'patch gateway/edge --type merge --patch {{"spec":{{"gatewayClassName":"{name}"}}}}')
    scale(name, 1)
    address = until("an address", lambda: load_balancer(PROGRAMS[name][-1][0]))
    processes = [until(part, lambda: pod_process(*part)) for part in PROGRAMS[name]]
    backend = http.server.ThreadingHTTPServer((ADDRESS, BACKEND_PORT), Backend)
    threading.Thread(target=backend.serve_forever, daemon=True).start()
    client = http.client.HTTPConnection(address, 8000, timeout=10)
    routes = [f"route-{number}" for number in range(count)]
    # Traefik writes five statuses a second, and serves no route before it has written all.
    for route in routes:
        until(f"{route} has a status", lambda: has_status(name, route))
    for route in routes:
        until(f"{route} serves", lambda: serves(client, route))
    until("idle", lambda: is_idle(processes), 0)

    times = []
    cpu = cpu_seconds(processes)
    for route in (f"new-{count}-{name}-{number}" for number in range(SAMPLES)):
        assert not serves(client, route), f"{route} serves before it exists"
        start = time.monotonic()
        add_route(route, "service-0", {"sample": "true"})
        until(f"{route} serves", lambda: serves(client, route), 0.003)
        times.append(1000 * (time.monotonic() - start))
        until(f"{route} has a status", lambda: has_status(name, route))
        until("idle", lambda: is_idle(processes), 0)
    cpu = 1000 * (cpu_seconds(processes) - cpu) / SAMPLES
    print(
        f"{name}, {count} routes: a new one serves after {statistics.median(times):.0f} ms "
        f"({min(times):.0f} to {max(times):.0f}), for {cpu:.0f} ms of CPU time;",
        f"MiB resident: {mebibytes(processes, 'VmRSS')},",
        f"anonymous: {mebibytes(processes, 'RssAnon')}, peak: {mebibytes(processes, 'VmHWM')}",
    )
    scale(name, 0)
    call("DELETE", f"{OBJECTS}/httproutes?labelSelector=sample")


class Backend(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.send_response_only(200)
        self.send_header("Content-Length", "0")
        self.end_headers()


API = connect()
ADDRESS = API.sock.getsockname()[0]
if sys.argv[2] == "create":
    create(int(sys.argv[1]))
else:
    measure(sys.argv[2], int(sys.argv[1]))
