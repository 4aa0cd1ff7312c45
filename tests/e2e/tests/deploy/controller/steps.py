"""Runs hsm-gateway between a failing API server and scripted proxies: steps.py PROGRAM"""

import concurrent.futures
import http.client
import json
import os
import pathlib
import re
import shutil
import ssl
import subprocess
import sys
import tempfile
import threading
import time

from api_server import ApiServer

SETTINGS = """
controller-name = "test.example/c"
namespace = "hsm"
templates = "templates.json"
max-gateways = 1
listen = "127.0.0.1:0"
admin-listen = "127.0.0.1:0"
tls-certificate = "own.crt"
tls-key = "own.key"
[hsm]
engines = ["ENGINES"]
user = "web"
tls-ca = "own.crt"
"""
TEMPLATES = {
    "deployment": {"spec": {"template": {"spec": {"containers": [{"name": "proxy"}]}}}},
    "service": {"spec": {"type": "LoadBalancer"}},
    "disruptionBudget": {"spec": {"maxUnavailable": 1}},
}
GATEWAY = ("gateways", "shop", "web")
GATEWAY_SPEC = {
    "gatewayClassName": "c", "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}]}

api = ApiServer()


class Controller:
    def __init__(self, log="log"):
        self.log = pathlib.Path(log)
        with self.log.open("w") as file:
            self.process = run("run", stderr=file)

    def port(self, listener):
        pattern = listener + r" on 127.0.0.1:(\d+)"
        return int(until(lambda: re.search(pattern, self.log.read_text()))[1])

    def get(self, path):
        connection = http.client.HTTPConnection("127.0.0.1", self.port("admin listener"))
        connection.request("GET", path)
        response = connection.getresponse()
        return f"{response.status} {response.read().decode()}"

    def metric(self, name):
        return float(re.search(rf"^hsm_gateway_{name} (.*)", self.get("/metrics"), re.M)[1])

    def poll(self, identity="own", trust="own", **fields):
        """Returns the documents, or else the status code."""
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname = False
        tls.load_verify_locations(f"{trust}.crt")
        if identity:
            tls.load_cert_chain(f"{identity}.crt", f"{identity}.key")
        connection = http.client.HTTPSConnection("127.0.0.1", self.port("listening"), context=tls)
        try:
            body = json.dumps({"id": "shop/web", "proxy": "pod", **fields})
            connection.request("POST", "/v1/poll", body)
            response = connection.getresponse()
        except OSError:
            return None
        assert response.headers["Poll-Timeout"] == "6"
        return json.load(response) if response.status == 200 else response.status

    def acknowledge(self):
        version = self.poll()["config"]["version"]
        assert list(self.poll(config=version, serving=version)) == ["endpoints"]

    def stop(self):
        self.process.terminate()
        assert self.process.wait() == 0


def run(command, kubeconfig="kubeconfig", **options):
    environment = {"KUBECONFIG": kubeconfig}
    return subprocess.Popen([sys.argv[1], command, "--config", "settings.toml"], env=environment,
                            text=True, **options)


def until(condition):
    deadline = time.monotonic() + 60
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)
    return result


def self_sign(name, extension):
    subprocess.run(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 "
        f"-subj /CN={name} -addext {extension} -keyout {name}.key -out {name}.crt".split(),
        check=True, capture_output=True)


def write_files():
    for name in ["own", "other"]:
        self_sign(name, "basicConstraints=CA:FALSE")
    pathlib.Path("settings.toml").write_text(SETTINGS.replace("ENGINES", f"{os.getcwd()}/none"))
    pathlib.Path("templates.json").write_text(json.dumps(TEMPLATES))
    write_kubeconfig("kubeconfig", {"server": f"http://127.0.0.1:{api.server_port}"})


def write_kubeconfig(path, cluster):
    pathlib.Path(path).write_text(json.dumps({
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "users": [{"name": "u", "user": {}}],
        "clusters": [{"name": "c", "cluster": cluster}],
    }))


def put_route(name):
    match = {"path": {"type": "PathPrefix", "value": f"/{name}"}}
    rule = {"matches": [match], "backendRefs": [{"name": "app", "port": 80}]}
    api.put(("httproutes", "shop", name), spec={"parentRefs": [{"name": "web"}], "rules": [rule]})


def put_slice(namespace, service, address):
    endpoint = {"addresses": [address], "conditions": {"ready": True}, "targetRef": {"name": "pod"}}
    api.put(("endpointslices", namespace, service), addressType="IPv4", endpoints=[endpoint],
            metadata={"labels": {"kubernetes.io/service-name": service}}, ports=[{"port": 8080}])


def has_status(route):
    return "status" in api.objects["httproutes", "shop", route]


def programmed(gateway):
    conditions = api.objects[gateway].get("status", {}).get("conditions", [])
    return next((it for it in conditions if it["type"] == "Programmed"), {})


def refuse(code, *requests):
    api.fault = lambda *request: code if request in requests else None


def start_without_a_crd_and_a_right(controller):
    for code, advice in [(404, "install the standard CRDs"), (403, "service account")]:
        refuse(code, ("list", "httproutes"))
        until(lambda: re.match(f"(?s)503 .*httproutes.*{advice}", controller.get("/readyz")))
    assert controller.metric('watch_up{resource="httproutes"}') == controller.metric("ready") == 0
    assert controller.get("/healthz") == "200 ok\n"
    assert controller.poll() == 503 and all(key[0] == "leases" for _, key in api.writes)
    check = run("check", stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    assert "httproutes" in check.communicate()[0] and check.returncode == 69
    refuse(None)
    until(lambda: controller.get("/readyz") == "200 ok\n")
    assert run("check", stdout=subprocess.DEVNULL).wait() == 0


def program_the_gateway(controller):
    [service] = until(lambda: [key for key in api.keys("services") if key[1] == "hsm"])
    api.put(service, status={"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}})
    until(lambda: programmed(GATEWAY).get("status") == "False")
    put_slice("hsm", service[2], "192.0.2.2")
    controller.acknowledge()
    until(lambda: programmed(GATEWAY)["status"] == "True")
    assert api.objects[GATEWAY]["status"]["addresses"][0]["value"] == "192.0.2.1"


def refuse_bad_polls(controller):
    assert controller.poll(identity=None) is None and controller.poll(identity="other") is None
    assert controller.poll(id="shop/unknown") == 404
    assert controller.poll(proxy=None) == controller.poll(proxy="x" * 1000) == 400
    assert controller.poll(error="x" * 256 * 1024) in (413, None)


def translate_only_for_new_specs(controller):
    known = {name: document["version"] for name, document in controller.poll().items()}
    translations = controller.metric("translations_total")
    replies = (controller.poll(serving=known["config"], **known) for _ in range(10))
    with concurrent.futures.ThreadPoolExecutor() as pool:
        waiting = pool.submit(next, (reply for reply in replies if reply != 204))
        api.put(("httproutes", "shop", "first"), status={"parents": []})
        until(lambda: api.objects["httproutes", "shop", "first"]["status"]["parents"])
        put_slice("shop", "app", "192.0.2.3")
        documents = waiting.result()
    assert list(documents) == ["endpoints"] and "192.0.2.3:8080" in str(documents), documents
    assert controller.metric("translations_total") == translations


def publish_while_status_writes_hang_conflict_or_fail(controller):
    reached = threading.Event()
    released = threading.Event()
    api.fault = lambda verb, _: verb == "status" and not reached.set() and not released.wait()
    put_route("conflict")
    assert reached.wait(60)
    put_route("meanwhile")
    until(lambda: "/meanwhile" in controller.poll()["config"]["text"])
    api.put(("httproutes", "shop", "conflict"), metadata={"labels": {"edited": "yes"}})
    released.set()
    until(lambda: has_status("conflict") and has_status("meanwhile"))

    refuse(403, ("status", "httproutes"))
    put_route("forbidden")
    until(lambda: "warning: can't write the status" in controller.get("/readyz"))
    refuse(None)
    until(lambda: has_status("forbidden") and controller.metric("failing_status_writes") == 0)
    controller.acknowledge()


def tolerate_malformed_objects(controller):
    """These objects remain, so that later lists contain them too."""
    too_late = "9999-12-31T23:59:59Z"
    too_deep = json.loads('{"f:a":' * 150 + "{}" + "}" * 150)
    metadata = {"managedFields": [{"time": too_late, "fieldsV1": too_deep}]}
    condition = {"type": "Odd", "status": "True", "lastTransitionTime": too_late}
    api.put(("services", "shop", "odd"), status={"conditions": [condition]})
    api.put(("services", "shop", "app"), metadata=metadata, spec={"ports": [{"port": 81}]})
    until(lambda: "p80.app" not in controller.poll()["config"]["text"])
    api.put(("services", "shop", "app"), spec={"ports": [{"port": 80}]})
    api.put(("httproutes", "shop", "odd"), metadata=metadata)
    put_route("odd")
    until(lambda: has_status("odd") and "p80.app" in controller.poll()["config"]["text"])
    assert controller.get("/readyz") == "200 ok\n"


def follow_a_policy_and_its_ca(controller):
    policy = ("backendtlspolicies", "shop", "tls")
    ca = ("configmaps", "shop", "ca")
    pem = pathlib.Path("other.crt").read_text()
    api.put(ca, data={"ca.crt": pem})
    validation = {"hostname": "app", "caCertificateRefs": [{"name": "ca"}]}
    api.put(policy, spec={"targetRefs": [{"name": "app"}], "validation": validation})
    api.versions[policy[0]] = "v1alpha3"
    until(lambda: re.match("(?s)503 .*backendtlspolicies.*CRDs", controller.get("/readyz")))
    api.versions[policy[0]] = "v1"
    until(lambda: pem in controller.poll()["config"]["files"].values())
    until(lambda: "status" in api.objects[policy])

    before = controller.poll()
    refuse(500, ("get", "configmaps"))
    until(lambda: "can't get the ConfigMap shop/ca" in controller.get("/readyz"))
    assert controller.poll() == before
    controller.stop()
    controller.__init__()
    until(lambda: "can't get the ConfigMap shop/ca" in controller.get("/readyz"))
    assert controller.poll() == 503
    api.delete(ca)
    refuse(None)
    until(lambda: controller.poll() != 503)
    assert "p80.app" not in controller.poll()["config"]["text"]
    api.delete(policy)
    until(lambda: "http://p80.app" in controller.poll()["config"]["text"])


def report_endpoints_with_names(_):
    key = ("endpointslices", "shop", "names")
    api.put(key, addressType="FQDN", metadata={"labels": {"kubernetes.io/service-name": "app"}})
    until(lambda: "FQDN" in str(api.objects["httproutes", "shop", "first"]))
    api.delete(key)
    until(lambda: "FQDN" not in str(api.objects["httproutes", "shop", "first"]))


def repair_generated_objects(_):
    [deployment] = api.keys("deployments")
    spec = api.objects[deployment]["spec"]
    api.put(deployment, spec={})
    until(lambda: api.objects[deployment]["spec"] == spec)
    api.delete(deployment)
    until(lambda: deployment in api.objects)


def ignore_a_partial_list(controller):
    before = controller.poll()
    refuse(500, ("page", "httproutes"))
    api.compact()
    until(lambda: "can't watch httproutes" in controller.get("/readyz"))
    assert controller.poll() == before and "ERROR" not in controller.log.read_text()
    api.delete(("httproutes", "shop", "forbidden"))
    refuse(None)
    until(lambda: "/forbidden" not in controller.poll()["config"]["text"])
    controller.acknowledge()


def limit_the_gateways(controller):
    second = ("gateways", "shop", "second")
    api.put(second, spec=GATEWAY_SPEC)
    until(lambda: "max-gateways" in programmed(second).get("message", ""))
    assert len(api.keys("deployments")) == controller.metric("failing_provisions") == 1
    api.delete(second)


def restart_without_changing_a_status(controller):
    before = controller.poll()
    until(lambda: programmed(GATEWAY)["status"] == "True")
    controller.stop()
    api.writes.clear()
    api.put(("httproutes", "shop", "marker"), spec={"parentRefs": [{"name": "web", "port": 1}]})
    controller.__init__()
    # A Gateway's status would be written before that of a route.
    until(lambda: has_status("marker"))
    assert controller.poll() == before
    assert not [it for it in api.writes if it == ("status", GATEWAY) or it[0] == "delete"]


def report_a_stalled_rollout(controller):
    controller.acknowledge()
    [deployment] = api.keys("deployments")
    for kind, status in [("Progressing", "False"), ("ReplicaFailure", "True")]:
        condition = {"type": kind, "status": status, "message": kind}
        api.put(deployment, status={"conditions": [condition]})
        until(lambda: re.search(f"has stalled.*{kind}", programmed(GATEWAY)["message"]))
        assert controller.metric("failing_provisions") == 1
    api.put(deployment, status={})
    until(lambda: programmed(GATEWAY)["status"] == "True")


def leave_the_size_to_an_autoscaler(_):
    [deployment] = api.keys("deployments")

    def keeps_the_size():
        api.put(deployment, spec={"replicas": 7})
        until(lambda: "template" in api.objects[deployment]["spec"])
        return api.objects[deployment]["spec"].get("replicas") == 7

    # The controller's first write may be in flight, and the mock replaces the whole spec with it.
    until(keeps_the_size)


def keep_the_proxies_of_what_cannot_be_read(controller):
    for key, field in [(GATEWAY, "listeners"), (("gatewayclasses", "", "c"), "controllerName")]:
        spec = api.objects[key]["spec"]
        translations = controller.metric("translations_total")
        api.put(key, spec={**spec, field: 1})
        until(lambda: controller.metric("translations_total") > translations)
        # The pass that deletes this would delete the Gateway's objects too.
        orphan = ("deployments", "hsm", "orphan")
        labels = api.objects[api.keys("deployments")[0]]["metadata"]["labels"]
        api.put(orphan, metadata={"labels": labels})
        until(lambda: orphan not in api.objects)
        api.put(key, spec=spec)
        until(lambda: controller.poll() != 404)
        assert [key for verb, key in api.writes if verb == "delete"] == [orphan]
        api.writes.clear()


def serve_from_two_replicas_and_write_from_one(first):
    second = Controller("second.log")
    try:
        until(lambda: second.get("/readyz") == "200 ok\n")
        put_route("both")
        until(lambda: "/both" in str(second.poll()) and second.poll() == first.poll())
        until(lambda: has_status("both"))
        assert (first.metric("leader"), second.metric("leader")) == (1, 0)
        assert second.metric("status_writes_total") == 0

        # A follower that may be outdated configures only proxies that have nothing.
        refuse(500, ("list", "namespaces"))
        api.compact()
        until(lambda: "can't watch namespaces" in second.get("/readyz"))
        assert second.poll(config="newer", serving="newer") == 204 and "config" in second.poll()
        refuse(None)

        first.stop()
        until(lambda: second.metric("leader") == 1)
        repair_generated_objects(second)

        # This takes the Lease, so the leader stops writing.
        assert run("uninstall", stdout=subprocess.DEVNULL).wait() == 0
        until(lambda: second.metric("leader") == 0)
        assert programmed(GATEWAY)["status"] == "Unknown"
        assert not api.objects[GATEWAY]["status"]["addresses"]

        [lease] = api.keys("leases")
        api.put(lease, spec={"holderIdentity": "crashed", "leaseDurationSeconds": 1})
        until(lambda: second.metric("leader") == 1)
        second.stop()
    finally:
        second.process.kill()
        print(second.log.read_text())
    first.__init__()
    until(lambda: first.get("/readyz") == "200 ok\n")


def reload_the_tls_files(controller):
    for extension in ["crt", "key"]:
        shutil.copy(f"own.{extension}", f"old.{extension}")
    shutil.copy("other.key", "own.key")
    until(lambda: controller.metric("unusable_tls_files") == 1)
    assert controller.poll(identity="old", trust="old")
    shutil.copy("other.crt", "own.crt")
    until(lambda: controller.poll(identity="other", trust="other"))
    assert controller.poll(identity="old") is None


def keep_the_address_until_the_gateway_is_deleted(controller):
    api.put(GATEWAY, spec={**GATEWAY_SPEC, "listeners": []})
    until(lambda: "/first" not in controller.poll()["config"]["text"])
    controller.acknowledge()
    until(lambda: programmed(GATEWAY)["status"] == "False")
    assert not [it for it in api.writes if it[0] == "delete"]
    api.delete(GATEWAY)
    until(lambda: not api.keys("deployments") and not api.keys("poddisruptionbudgets"))
    until(lambda: "hsm" not in [key[1] for key in api.keys("services")])
    assert controller.poll() == 404


def trust_an_api_server_that_is_its_own_ca():
    for name in ["api", "unrelated"]:
        self_sign(name, "subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:TRUE")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("api.crt", "api.key")
    url = f"https://127.0.0.1:{ApiServer(tls=tls).server_port}"
    for name, code in [("api", 0), ("unrelated", 69)]:
        write_kubeconfig(name, {"server": url, "certificate-authority": f"{name}.crt"})
        assert run("check", name).wait() == code


def main():
    write_files()
    trust_an_api_server_that_is_its_own_ca()
    api.put(("gatewayclasses", "", "c"), spec={"controllerName": "test.example/c"})
    api.put(("services", "shop", "app"), spec={"ports": [{"port": 80}]})
    api.put(GATEWAY, spec=GATEWAY_SPEC)
    put_route("first")
    api.versions = dict.fromkeys(["backendtlspolicies", "grpcroutes", "referencegrants"])
    refuse(404, ("list", "httproutes"))
    controller = Controller()
    try:
        start_without_a_crd_and_a_right(controller)
        program_the_gateway(controller)
        refuse_bad_polls(controller)
        translate_only_for_new_specs(controller)
        publish_while_status_writes_hang_conflict_or_fail(controller)
        tolerate_malformed_objects(controller)
        follow_a_policy_and_its_ca(controller)
        report_endpoints_with_names(controller)
        repair_generated_objects(controller)
        ignore_a_partial_list(controller)
        limit_the_gateways(controller)
        restart_without_changing_a_status(controller)
        report_a_stalled_rollout(controller)
        keep_the_proxies_of_what_cannot_be_read(controller)
        serve_from_two_replicas_and_write_from_one(controller)
        leave_the_size_to_an_autoscaler(controller)
        reload_the_tls_files(controller)
        keep_the_address_until_the_gateway_is_deleted(controller)
        controller.stop()
    finally:
        controller.process.kill()
        print(pathlib.Path("log").read_text())


with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    os.umask(0o077)
    main()
