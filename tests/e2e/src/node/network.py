"""network.py API-SERVER: the two jobs that Kubernetes leaves to a cloud and a network plugin.

It assigns addresses to load balancers, for kube-proxy to route, and enforces the network policies
of the namespace `default`. Only pod selectors with labels and numbered ports are supported.
"""

import http.client
import json
import queue
import ssl
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request

PATHS = {
    "pods": "/api/v1/namespaces/default/pods",
    "policies": "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies",
    "services": "/api/v1/services",
}
TLS = ssl.create_default_context(cafile="tls.crt")
TLS.load_cert_chain("tls.crt", "tls.key")


def call(path, **options):
    request = urllib.request.Request(sys.argv[1] + path, **options)
    return urllib.request.urlopen(request, context=TLS)


def watch(kind, events):
    """The API server refuses watches while it starts, and closes those that fall behind."""
    version = "0"
    while True:
        try:
            for line in call(f"{PATHS[kind]}?watch=true&resourceVersion={version}"):
                event = json.loads(line)
                if event["type"] == "ERROR":
                    version = "0"
                    raise OSError(event["object"]["message"])
                version = event["object"]["metadata"]["resourceVersion"]
                events.put((kind, event))
        except (OSError, http.client.HTTPException) as error:
            print(f"watching {kind}: {error}", flush=True)
            time.sleep(1)


def assign_address(service, numbers):
    """Gives a load balancer the address that it requests, if that is free, or else the first free
    one. `numbers` has those in use, by uid."""
    uid = service["metadata"]["uid"]
    free = {f"10.79.0.{it}": it for it in range(1, 255) if it not in numbers.values()}
    requested = free.get(service["spec"].get("loadBalancerIP"))
    if service["spec"]["type"] != "LoadBalancer" or (uid in numbers and not requested):
        return
    numbers[uid] = requested or min(free.values())
    patch = {"status": {"loadBalancer": {"ingress": [{"ip": f"10.79.0.{numbers[uid]}"}]}}}
    try:
        call(
            "/api/v1/namespaces/{namespace}/services/{name}/status".format(**service["metadata"]),
            method="PATCH",
            headers={"Content-Type": "application/merge-patch+json"},
            data=json.dumps(patch).encode(),
        ).close()
    except urllib.error.HTTPError as error:
        # The Service may have been deleted.
        if error.code != 404:
            raise


def select(pods, selector):
    """Returns the addresses of the pods that have the selector's labels."""
    labels = selector.get("matchLabels", {}).items()
    return [
        pod["status"]["podIP"]
        for pod in pods
        if "podIP" in pod["status"] and labels <= pod["metadata"].get("labels", {}).items()
    ]


def port_range(port):
    return "-".join(str(port[key]) for key in ("port", "endPort") if key in port)


def rules(pods, policies, direction):
    """Returns nftables rules that drop what the policies for one direction don't allow."""
    own, other, peers = {
        "Ingress": ("daddr", "saddr", "from"),
        "Egress": ("saddr", "daddr", "to"),
    }[direction]
    accepts = ["ct state established,related accept"]
    drops = []
    for spec in (policy["spec"] for policy in policies):
        for pod in select(pods, spec["podSelector"]) if direction in spec["policyTypes"] else []:
            drops.append(f"ip {own} {pod} drop")
            for rule in spec.get(direction.lower(), []):
                addresses = ["0.0.0.0/0"]
                if peers in rule:
                    addresses = sum((select(pods, peer["podSelector"]) for peer in rule[peers]), [])
                accepts += [
                    f"ip {own} {pod} ip {other} {address} "
                    f"{port['protocol'].lower()} dport {port_range(port)} accept"
                    for address in addresses
                    for port in rule["ports"]
                ]
    return "\n".join(accepts + drops)


def table(pods, policies):
    """The node itself may reach every pod, so there is no chain for its output."""
    chains = "".join(
        f"chain {direction}_{hook} {{ type filter hook {hook} priority 0\n"
        f"{rules(pods, policies, direction)}\n}}\n"
        for direction, hook in [("Ingress", "forward"), ("Egress", "forward"), ("Egress", "input")]
    )
    return f"table ip policies; delete table ip policies; table ip policies {{\n{chains}}}"


def main():
    events = queue.Queue()
    objects = {kind: {} for kind in PATHS}
    for kind in PATHS:
        threading.Thread(target=watch, args=(kind, events), daemon=True).start()
    numbers = {}
    applied = None
    while True:
        kind, event = events.get()
        item = event["object"]
        uid = item["metadata"]["uid"]
        objects[kind][uid] = item
        if event["type"] == "DELETED":
            del objects[kind][uid]
            numbers.pop(uid, None)
        elif kind == "services":
            assign_address(item, numbers)
        wanted = table(objects["pods"].values(), objects["policies"].values())
        if wanted != applied and events.empty():
            subprocess.run(["nft", "--file", "-"], input=wanted, text=True, check=True)
            applied = wanted


main()
