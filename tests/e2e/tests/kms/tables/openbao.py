"""A running OpenBao with the Transit engine, and one client for it and for the gateway."""

import atexit
import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

from apis import send
from programs import until


class Server:
    """Sends requests below `/v1/`."""

    def __init__(self, url, token):
        self.url, self.token = url, token

    def request(self, method, path, body=None, headers=()):
        """Returns the status and the parsed body."""
        text = None if body is None else json.dumps(body)
        headers = {"X-Vault-Token": self.token} | dict(headers)
        status, reply = send(f"{self.url}/v1/{path}", method, text, headers)
        return status, json.loads(reply or "null")

    def __call__(self, path, method="POST", **body):
        """Returns the data of a Transit request that must succeed."""
        status, reply = self.request(method, f"transit/{path}", body or None)
        assert status in (200, 204), (path, reply)
        return reply and reply["data"]


def start():
    address = os.environ["HSM_TEST_OPENBAO_ADDRESS"]
    Path("bao.hcl").write_text(
        'disable_clustering = true\nstorage "inmem" {}\n'
        f'listener "tcp" {{\naddress = "{address}"\ntls_disable = true\n}}\n'
    )
    command = [Path(sys.executable).with_name("bao"), "server", "-config=bao.hcl"]
    with open("bao.log", "w") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    atexit.register(lambda: (process.kill(), process.wait()))
    bao = Server(f"http://{address}", "")

    def listens():
        assert process.poll() is None, Path("bao.log").read_text()
        with contextlib.suppress(ConnectionError):
            return bao.request("GET", "sys/init")

    until(listens)
    _, secrets = bao.request("PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
    bao.request("PUT", "sys/unseal", {"key": secrets["keys"][0]})
    bao.token = secrets["root_token"]
    until(lambda: bao.request("POST", "sys/mounts/transit", {"type": "transit"})[0] == 204)
    return bao
