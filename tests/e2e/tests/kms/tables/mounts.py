"""Mounts and their settings, and the requests of Ceph's object gateway."""

import contextlib
import json

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from apis import Kms, Table, Transit, b64, connect, raw
from programs import ENGINES, Gateway, access_key, unique, until

MOUNTS = """
[transit-mounts."team/a"]
rsa-usage = "encrypt"
[transit-mounts.rgw]
substitute-aes = true
"""
gateway = Gateway(ENGINES + MOUNTS)
transit, kms = Transit(gateway), Kms(gateway)
BAD, TEAM = "InvalidRequest", {"mount_point": "team/a"}


def as_ceph(token, method, path, body=None, second_token=None):
    """Sends a request as `rgw_kms.cc` does: the token twice, and curl's default content type."""
    text = json.dumps(body) if body else ""
    with contextlib.closing(connect(gateway.url)) as connection:
        connection.putrequest(method, f"/v1/{path}")
        connection.putheader("X-Vault-Token", token)
        connection.putheader("X-Vault-Token", second_token or token)
        connection.putheader("Content-Type", "application/x-www-form-urlencoded")
        connection.putheader("Content-Length", len(text))
        connection.endheaders(text.encode())
        response = connection.getresponse()
        return response.status, json.loads(response.read() or "{}").get("data")


class Mounts(Table):
    def test_each_mount_has_its_own_keys(self):
        name = unique()
        sealed = transit.seal(name, **TEAM)
        self.assertEqual(transit.open(name, sealed, **TEAM), b"text")
        self.assertIn(name, transit.list_keys(**TEAM)["keys"])
        self.row("InvalidPath", transit.read_key, name)
        self.row("ok", kms.describe, f"alias/team/a/{name}")
        member = Transit(gateway, keys="alias/team/a/*")
        self.row("ok", member.open, name, sealed, **TEAM)
        self.row("Forbidden", member.seal, name)
        for mount in ["team", "other"]:
            self.assertRaisesRegex(
                Exception, "transit-mounts", transit.seal, name, mount_point=mount
            )

    def test_only_configured_mounts_can_be_enabled(self):
        system = transit.client.sys
        listed = system.list_mounted_secrets_engines()["data"]
        self.assertEqual(set(listed), {"transit/", "team/a/", "rgw/"})
        self.row("ok", system.enable_secrets_engine, "transit", "team/a")
        self.row(BAD, system.enable_secrets_engine, "kv", "team/a")
        self.row("InvalidPath", system.enable_secrets_engine, "transit", "other")
        self.row("UnexpectedError", system.disable_secrets_engine, "team/a")
        self.assertEqual(len({mount["uuid"] for mount in listed.values()}), 3)
        self.row(BAD, transit, "cache-config", size=500)
        self.row(BAD, transit, "config/keys", disable_upsert=True)

    def test_capabilities_follow_the_type_and_policy_of_a_key(self):
        secret, pair = transit.create(), transit.create("ed25519")
        reader = Transit(gateway, actions="DescribeKey,Encrypt")

        def granted(path):
            return reader.client.sys.get_capabilities([f"transit/{path}"])["capabilities"]

        self.assertEqual([granted(f"keys/{name}") for name in (secret, pair)], [["read"], ["deny"]])
        self.assertEqual(granted(f"encrypt/{secret}"), ["update"])
        rules = [
            {"Effect": effect, "Principal": "*", "Action": action, "Resource": "*"}
            for effect, action in [("Allow", "kms:*"), ("Deny", "kms:Encrypt")]
        ]
        key = kms.describe(f"alias/{secret}")["KeyId"]
        kms.PutKeyPolicy(KeyId=key, Policy=json.dumps({"Statement": rules}))
        until(lambda: granted(f"encrypt/{secret}") == ["deny"])
        self.assertEqual(granted(f"decrypt/{secret}"), ["update"])

    def test_the_path_overrides_a_valid_body(self):
        self.assertEqual(len(transit("random/2", bytes=9, format="hex")["random_bytes"]), 4)
        self.row(BAD, transit, "random/2", bytes="x")

    def test_rsa_keys_encrypt_by_request_or_by_mount(self):
        signing = transit.create("rsa-2048")
        self.assertRaisesRegex(Exception, "usage=encrypt.*rsa-usage", transit.seal, signing)
        self.row(BAD, transit, f"keys/{signing}", type="rsa-2048", usage="encrypt")
        both = {"type": "rsa-2048", "usage": "sign-and-encrypt"}
        self.assertRaisesRegex(Exception, "rsa-sign-and-decrypt", transit, "keys/both", **both)
        transit("keys/asked", type="rsa-2048", usage="encrypt")
        oaep = padding.OAEP(padding.MGF1(hashes.SHA256()), hashes.SHA256(), None)
        for name, mount in [("asked", {}), (transit.create("rsa-2048", **TEAM), TEAM)]:
            public = transit.read_key(name, **mount)["keys"]["1"]["public_key"]
            sealed = b64(load_pem_public_key(public.encode()).encrypt(b"text", oaep))
            self.assertEqual(transit.open(name, f"vault:v1:{sealed}", **mount), b"text")
            key = transit.generate_data_key(name, "plaintext", **mount)
            self.assertEqual(transit.open(name, key["ciphertext"], **mount), raw(key["plaintext"]))
            self.row(BAD, transit.sign_data, name, b64(b"text"), **mount)


class Ceph(Table):
    def store_and_read(self, token, mount, name):
        context, other = [b64(b'{"aws:s3:arn":"arn:aws:s3:::photos/%d"}' % n) for n in (1, 2)]
        status, key = as_ceph(
            token, "POST", f"{mount}/datakey/plaintext/{name}", {"context": context}
        )
        self.assertEqual((status, len(raw(key["plaintext"]))), (200, 32))
        for sent, expected in [
            (context, (200, {"plaintext": key["plaintext"]})),
            (other, (400, None)),
        ]:
            body = {"context": sent, "ciphertext": key["ciphertext"]}
            self.assertEqual(as_ceph(token, "POST", f"{mount}/decrypt/{name}", body), expected)

    def test_sse_kms(self):
        name, token = transit.create(), access_key("transit", "GenerateDataKey,Decrypt")["secret"]
        self.store_and_read(token, "transit", name)
        mixed = as_ceph(token, "GET", "auth/token/lookup-self", second_token=transit.key["secret"])
        self.assertEqual(mixed[0], 403)

    def test_sse_s3(self):
        token = access_key("transit", keys="alias/rgw/*")["secret"]
        bucket = "0b7c52e1-6f0a-4c3d-9e55-2a41d8c07f19.4137.1"
        creation = {"type": "chacha20-poly1305", "derived": True}
        self.assertRaisesRegex(Exception, "substitute-aes", transit, f"keys/{bucket}", **creation)
        status, key = as_ceph(token, "POST", f"rgw/keys/{bucket}", creation)
        self.assertEqual((status, key["type"], key["derived"]), (200, "aes256-gcm96", True))
        self.store_and_read(token, "rgw", bucket)
        allowed = as_ceph(token, "POST", f"rgw/keys/{bucket}/config", {"deletion_allowed": True})
        self.assertEqual(
            (allowed[0], as_ceph(token, "DELETE", f"rgw/keys/{bucket}")[0]), (200, 204)
        )
