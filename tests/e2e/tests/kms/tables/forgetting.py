"""No secret stays in the gateway's memory, and none gets into a file.

With HSM_TEST_KMS_WAIT=3600, the gateway has its default `forget-after`, and is searched once, that
many seconds after the last use.
"""

import contextlib
import hmac
import json
import os
import time
from pathlib import Path

from cryptography.hazmat.primitives.serialization import load_der_private_key

from apis import Kms, Table, Transit, Xks, b64, connect, outcome, raw, send
from programs import Gateway, external_key, until


def forms(secret):
    """Encodings of the last 16 bytes. The allocator overwrites the start of a freed block."""
    secret = secret[-16:]
    in_base64 = [b64(secret[skip : skip + 12]).encode() for skip in range(3)]
    padded_for_hmac = [bytes(byte ^ pad for byte in secret) for pad in (0x36, 0x5C)]
    return [secret, secret[::-1], secret.hex().encode(), *in_base64, *padded_for_hmac]


def leaked(secrets, content):
    return {
        name for name, value in secrets.items() if any(form in content for form in forms(value))
    }


def memory(gateway):
    """All writable pages of the process, except those that are all zero."""
    process, pages = Path(f"/proc/{gateway.process.pid}"), []
    with (process / "mem").open("rb", buffering=0) as file:
        for line in (process / "maps").read_text().splitlines():
            span, permissions = line.split()[:2]
            if permissions.startswith("rw"):
                start, end = (int(address, 16) for address in span.split("-"))
                # It may have been unmapped since.
                with contextlib.suppress(OSError):
                    offsets = range(start, end, 4096)
                    pages += [os.pread(file.fileno(), 4096, offset) for offset in offsets]
    content = b"".join(page for page in pages if page != bytes(4096))
    assert b"kmsuser" in content
    return content


def files():
    return b"".join(path.read_bytes() for path in Path().rglob("*") if path.is_file())


def derived(key, service):
    """The four keys of Signature Version 4."""
    keys, last = {}, b"AWS4" + key["secret"].encode()
    day = time.strftime("%Y%m%d", time.gmtime())
    steps = {"day": day, "region": "us-east-1", "service": service, "signing": "aws4_request"}
    for name, text in steps.items():
        keys[f"{service} {name} key"] = last = hmac.digest(last, text.encode(), "sha256")
    return keys


class Forgetting(Table):
    def use(self, gateway):
        """Passes secrets through a gateway, and returns them. Three connections stay open."""
        kms, xks, transit = Kms(gateway), Xks(gateway), Transit(gateway)
        label, key = external_key(), kms.create()
        name, secrets = kms.name(key), {}

        def new(what, length=32):
            return secrets.setdefault(what, os.urandom(length))

        def fresh(client):
            """Closes pooled connections, which on a busy machine may expire during reuse."""
            kms.client.close()
            transit.client.adapter.close()
            return client

        blob = fresh(kms).seal(key, new("kms plaintext", 4096))
        fresh(kms).open(blob)
        outcome(fresh(kms).seal, "alias/none", new("refused plaintext"))
        secrets["data key"] = fresh(kms).GenerateDataKey(KeyId=key, KeySpec="AES_256")["Plaintext"]
        secrets["random"] = fresh(kms).GenerateRandom(NumberOfBytes=32)["Plaintext"]
        for spec, part in [
            ("ECC_NIST_P256", lambda key: key.private_numbers().private_value.to_bytes(32, "big")),
            ("ECC_NIST_EDWARDS25519", lambda key: key.private_bytes_raw()),
            ("RSA_2048", lambda key: key.private_numbers().p.to_bytes(128, "big")),
        ]:
            pair = fresh(kms).GenerateDataKeyPair(KeyId=key, KeyPairSpec=spec)
            secrets[spec] = part(load_der_private_key(pair["PrivateKeyPlaintext"], None))
        checked = {"ciphertextDataIntegrityValueAlgorithm": "SHA_256"}
        xks.open(label, xks.seal(label, new("xks plaintext"), **checked))
        sealed = fresh(transit).seal(name, new("transit plaintext", 60_000))
        fresh(transit).open(name, sealed)
        reply = fresh(transit).generate_data_key(name, "plaintext")
        secrets["transit data key"] = raw(reply["plaintext"])
        secrets |= derived(kms.key, "kms") | derived(xks.key, "kms-xks-proxy")
        fresh(kms).open(blob)
        for what, client in [("kms secret", kms), ("xks secret", xks), ("token", transit)]:
            secrets[what] = client.key["secret"].encode()
        for what in ["idle", "busy"]:
            self.busy = connect(gateway.url)
            self.addCleanup(self.busy.close)
            body = json.dumps({"plaintext": b64(new(f"on the {what} connection"))})
            token = {"X-Vault-Token": transit.key["secret"]}
            self.busy.request("POST", f"/v1/transit/encrypt/{name}", body, token)
            self.assertIn(b"vault:v1:", self.busy.getresponse().read())
        stalled = connect(gateway.url)
        self.addCleanup(stalled.close)
        stalled.send(f"GET / HTTP/1.1\r\nX-Vault-Token: {b64(new('in half a request'))}".encode())
        return secrets

    def keep_busy(self):
        try:
            self.busy.request("GET", "/healthz")
            self.busy.getresponse().read()
        except ConnectionError:
            self.busy.close()

    def test_the_search_finds_secrets_that_are_present(self):
        gateway = Gateway(forget_after="15m")
        secrets = self.use(gateway)
        until(lambda: "in half a request" in leaked(secrets, memory(gateway)))
        in_memory = leaked(secrets, memory(gateway))
        print("in memory right after the use:", sorted(in_memory))
        self.assertIn("kms day key", in_memory)
        self.assertFalse({"kms secret", "xks secret"} & in_memory)
        Path("planted").write_text(b64(b"x" + secrets["data key"]))
        self.assertEqual(leaked(secrets, files()), {"data key"})
        Path("planted").unlink()
        gateway.kill()

    def test_nothing_is_left(self):
        wait = int(os.environ.get("HSM_TEST_KMS_WAIT", 0))
        gateway = Gateway() if wait else Gateway(forget_after="3s")
        secrets, used = self.use(gateway), time.monotonic()
        while time.monotonic() < used + wait:
            self.keep_busy()
            time.sleep(1)
        # The assertion below says what is left.
        with contextlib.suppress(AssertionError):
            until(lambda: wait or self.keep_busy() or not leaked(secrets, memory(gateway)))
        self.assertEqual(leaked(secrets, memory(gateway)), set())
        self.assertIn("request ok", gateway.log())
        self.assertEqual(leaked(secrets, files()), set())
        self.assertEqual(send(f"{gateway.url}/healthz")[0], 200)
        print(f"none of {len(secrets)} secrets is left after {time.monotonic() - used:.0f} s")
