"""The Transit API of docs/kms-transit.md, by hvac."""

import base64
import hashlib
import hmac
import json
import os

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, utils
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from apis import Kms, Table, Transit, b64, flipped, outcome, raw, send
from programs import (
    Gateway,
    await_replicas,
    hsm,
    imported_key,
    run,
    run_maintenance,
    run_out,
    timers,
    unique,
    until,
)

gateway = Gateway()
transit, kms = Transit(gateway), Kms(gateway)
BAD, TEXT, TOKEN = "InvalidRequest", b64(b"text"), {"X-Vault-Token": transit.key["secret"]}
configure = transit.update_key_configuration


def batch(path, inputs, **more):
    body = json.dumps({"batch_input": inputs} | more)
    status, text = send(f"{gateway.url}/v1/transit/{path}", "PUT", body, TOKEN)
    return status, json.loads(text)["data"]["batch_results"]


def key_id(name):
    return kms.describe(f"alias/{name}")["KeyId"]


def is_valid(name, text=TEXT, **proof):
    return transit.verify_signed_data(name, text, **proof)["valid"]


class Encryption(Table):
    def test_sizes_and_wrong_ciphertexts(self):
        name, other = unique(), transit.create()
        for text, aad in [(b"", b""), (os.urandom(65536), os.urandom(8192))]:
            sealed = transit.seal(name, text, associated_data=b64(aad))
            self.assertEqual(transit.open(name, sealed, associated_data=b64(aad)), text)
            self.row(BAD, transit.open, name, sealed, associated_data=TEXT)
            self.row(BAD, transit.open, other, sealed, associated_data=b64(aad))
        self.row(BAD, transit.seal, name, bytes(65537))
        self.row(BAD, transit.seal, name, associated_data=b64(bytes(8193)))
        blob = raw(transit.seal(name)[9:])
        for version, data in [(0, blob), (2, blob), (1, flipped(blob)), (1, blob[:20]), (1, b"")]:
            self.row(BAD, transit.open, name, f"vault:v{version}:{b64(data)}")

    def test_a_context_is_bound_to_the_ciphertext(self):
        derived, implicit, plain = transit.create(derived=True), unique(), transit.create()
        for name in [derived, implicit, plain]:
            sealed = transit.seal(name, context=b64(b"ab"), associated_data=b64(b"c"))
            for expected, context, aad in [
                ("ok", b"ab", b"c"),
                (BAD, b"a", b"bc"),
                (BAD, b"", b"c"),
            ]:
                fields = {
                    "ciphertext": sealed,
                    "context": b64(context),
                    "associated_data": b64(aad),
                }
                self.row(expected, transit, f"decrypt/{name}", **fields)
                self.row(expected, transit, f"rewrap/{name}", **fields)
            self.row("ok" if name == plain else BAD, transit.seal, name)
        self.row(BAD, transit.create_key, plain, derived=True)

    def test_a_context_beside_a_batch_is_not_dropped(self):
        name, new, context = transit.create(), unique(), {"context": b64(b"c")}
        plain, sealed = {"plaintext": TEXT}, {"ciphertext": transit.seal(name)}
        for path, entry in [
            (f"encrypt/{name}", plain),
            (f"encrypt/{new}", plain),
            (f"decrypt/{name}", sealed),
            (f"rewrap/{name}", sealed),
        ]:
            with self.assertRaisesRegex(Exception, "context must be in each"):
                transit(path, batch_input=[entry], **context)
        self.row("ok", transit, f"encrypt/{name}", batch_input=[plain | context], **context)

    def test_a_trim_spares_what_is_not_destroyable(self):
        name = transit.create()
        key, old = key_id(name), transit.seal(name)
        first = "id:" + hsm(f"key info kms/{key}")["id"]
        transit.rotate_key(name)
        transit(f"keys/{name}/config", min_decryption_version=2, min_encryption_version=2)

        def set_destroyable(version, switch):
            hsm(f"key set-attribute {version} --{switch} destroyable")
            await_replicas()

        set_destroyable(f"kms/{key}", "off")
        # A new gateway has not cached the key's attributes.
        with self.assertRaisesRegex(Exception, "not destroyable"):
            Transit(Gateway()).trim_key(name, 2)
        set_destroyable(f"kms/{key}", "on")
        transit.trim_key(name, 2)
        run_maintenance()
        run_out(*timers(key))
        # The gateway's clock must agree, so deleting the timer is not enough.
        run_maintenance()
        for version in [f"kms/{key}", first]:
            set_destroyable(version, "off")
            later = Gateway(clock="+8d")
            later.await_log("maintenance round finished")
            later.kill()
            self.assertIn("not destroyable", later.log())
            set_destroyable(version, "on")
        hsm(f"kms key cancel-trim {key}")
        await_replicas()
        until(lambda: outcome(configure, name, min_decryption_version=1) == "ok")
        self.assertEqual(transit.open(name, old), b"text")

    def test_a_trim_becomes_permanent_after_seven_days(self):
        name = transit.create()
        key, old = key_id(name), transit.seal(name)
        first = hsm(f"key info kms/{key}")["id"]
        transit.generate_hmac(name, TEXT)
        transit.rotate_key(name)
        new = transit.seal(name)

        def trim(client):
            transit(f"keys/{name}/config", min_decryption_version=2, min_encryption_version=2)
            self.assertEqual(client.trim_key(name, 2)["min_available_version"], 2)
            await_replicas()
            self.row(BAD, configure, name, min_decryption_version=1)

        # Neither the clock that sets the date nor the one that reads it shortens the period.
        for client, clock in [(transit, "+400d"), (Transit(Gateway(clock="-8d")), None)]:
            trim(client)
            for _ in range(2):
                run_maintenance(clock)
            self.assertEqual(list(timers(key).values()), [7])
            hsm(f"kms key cancel-trim {key}")
            await_replicas()
            configure(name, min_decryption_version=1)
            self.assertEqual(transit.open(name, old), b"text")

        # Nothing waits for a date that a wrong clock wrote.
        trim(Transit(Gateway(clock="+400d")))
        run_maintenance()
        (timer,) = timers(key)
        hsm(f"key cancel-deletion {timer}")
        hsm(f"key schedule-deletion {timer} --after 0s --yes --wait")
        until(lambda: timer not in str(hsm("key list")))
        run_maintenance()
        self.assertNotIn("decrypt", str(hsm(f"key info id:{first}")))
        self.assertNotIn(f"{key}/hmac-1", str(hsm("key list")))
        self.assertIn("no pending trim", run(f"hsm kms key cancel-trim {key}").stderr)
        self.row(BAD, configure, name, min_decryption_version=1)
        self.assertEqual(transit.open(name, new), b"text")

    def test_a_key_rotates_beyond_its_limit_after_a_trim(self):
        name = transit.create()
        key, other = key_id(name), Transit(Gateway())
        sealed = {}

        def rotate(version):
            self.assertEqual(transit(f"keys/{name}/rotate")["latest_version"], version)

        def trim(version):
            configure(name, min_decryption_version=version, min_encryption_version=version + 1)
            self.assertEqual(transit.trim_key(name, version)["min_available_version"], version)

        def complete_trim():
            run_maintenance()
            run_out(*timers(key))
            run_maintenance("+8d")

        # Trimmed versions are deleted from half the limit on, which keeps this test short.
        for version in range(2, 501):
            rotate(version)
            if version in (4, 500):
                sealed[version] = transit.seal(name)
        # A further trim does not postpone the first one.
        trim(3)
        trim(4)
        complete_trim()
        for version, stored in [(501, 500), (502, 500), (503, 501)]:
            rotate(version)
            self.assertEqual(len(hsm(f"key versions kms/{key}")["versions"]), stored)
            sealed[version] = transit.seal(name)
        run_maintenance()
        run_out(*timers(key))
        run_maintenance("+16d")
        rotate(504)
        versions = hsm(f"key versions kms/{key}")["versions"]
        self.assertEqual(len(versions), 501)
        self.assertIn("together", run(f"hsm key delete --yes id:{versions[0]['id']}").stderr)
        await_replicas()
        for version, ciphertext in sealed.items():
            self.assertRegex(ciphertext, f"^vault:v{version}:")
            self.assertEqual(other.open(name, ciphertext), b"text")

    def test_versions(self):
        name = transit.create()
        old = transit.seal(name)
        self.assertEqual(transit.rotate_key(name)["latest_version"], 2)
        new = transit.rewrap_data(name, old)["ciphertext"]
        self.assertEqual((new[:9], transit.open(name, new)), ("vault:v2:", b"text"))
        for expected, version in [(BAD, 1), ("ok", 2), (BAD, 3)]:
            self.row(expected, transit.seal, name, key_version=version)
        for expected, oldest, listed in [(BAD, 2, ["2"]), ("ok", 1, ["1", "2"])]:
            self.assertEqual(list(configure(name, min_decryption_version=oldest)["keys"]), listed)
            self.row(expected, transit.open, name, old)
            self.row(expected, transit.rewrap_data, name, old)
        self.row(BAD, configure, name, min_decryption_version=3)

    def test_min_decryption_version_holds_in_the_kms_api(self):
        name, other = transit.create(), kms.create()
        key = key_id(name)
        old = [kms.seal(key), kms.GenerateDataKey(KeyId=key, NumberOfBytes=4)["CiphertextBlob"]]
        transit.rotate_key(name)
        new = kms.seal(key)
        for expected, oldest in [("InvalidCiphertext", 2), ("ok", 1)]:
            configure(name, min_decryption_version=oldest)
            self.row("ok", kms.open, new)
            for blob in old:
                self.row(expected, kms.open, blob)
                self.row(expected, kms.ReEncrypt, CiphertextBlob=blob, DestinationKeyId=other)

    def test_minimum_versions_hold_for_hmacs(self):
        for setting in ["min_decryption_version", "min_encryption_version"]:
            name = transit.create()
            transit.rotate_key(name)
            self.row("ok", transit.generate_hmac, name, TEXT, key_version=1)
            configure(name, **{setting: 2})
            self.row(BAD, transit.generate_hmac, name, TEXT, key_version=1)
            self.row("ok", transit.generate_hmac, name, TEXT, key_version=2)

    def test_data_keys(self):
        name = transit.create()
        for bits in [128, 256, 512]:
            reply = transit.generate_data_key(name, "plaintext", bits=bits)
            self.assertEqual(transit.open(name, reply["ciphertext"]), raw(reply["plaintext"]))
            reply = transit.generate_data_key(name, "wrapped", bits=bits)
            self.assertNotIn("plaintext", reply)
            self.assertEqual(len(transit.open(name, reply["ciphertext"])), bits // 8)

    def test_batches(self):
        name = transit.create()
        inputs = [{"plaintext": b64(bytes([n])), "reference": str(n)} for n in range(20)]
        sealed = transit.encrypt_data(name, batch_input=inputs)["batch_results"]
        sealed = [{field: item[field] for field in ["ciphertext", "reference"]} for item in sealed]
        self.assertEqual(transit.decrypt_data(name, batch_input=sealed)["batch_results"], inputs)
        mixed, partly = [{"ciphertext": "x"}, sealed[1]], {"partial_failure_response_code": 207}
        status, (wrong, right) = batch(f"decrypt/{name}", mixed)
        self.assertEqual((status, "error" in wrong, right), (400, True, inputs[1]))
        self.assertEqual(batch(f"decrypt/{name}", mixed, **partly)[0], 207)
        status, results = batch(f"decrypt/{name}", [{"ciphertext": "x" * 380}] * 10_000, **partly)
        self.assertEqual((status, len(results)), (400, 10_000))
        for wrong in [[], inputs[:1] * 10_001, [1], [{"plaintext": "", "reference": [1]}]]:
            self.row(BAD, transit, f"encrypt/{name}", batch_input=wrong)
        with self.assertRaisesRegex(Exception, "too many JSON values"):
            transit(f"encrypt/{name}", batch_input=[{"a": 0}] * 200_000)

    def test_a_version_without_decrypt_fails_only_its_batch_item(self):
        name = transit.create()
        old, first = transit.seal(name), hsm(f"key info kms/{key_id(name)}")["id"]
        transit.rotate_key(name)
        hsm(f"key set-attribute id:{first} --off decrypt --yes")
        await_replicas()
        for path in ["decrypt", "rewrap"]:
            inputs = [{"ciphertext": old}, {"ciphertext": transit.seal(name)}]
            _, results = batch(f"{path}/{name}", inputs)
            self.assertEqual(["error" in item for item in results], [True, False])


class Signatures(Table):
    def test_each_type_and_hash(self):
        for kind in "ecdsa-p256 ecdsa-p384 ecdsa-p521 rsa-2048 rsa-3072 rsa-4096".split():
            name = transit.create(kind)
            read = transit.read_key(name)
            public = load_pem_public_key(read["keys"]["1"]["public_key"].encode())
            self.assertEqual(read["type"], kind)
            self.assertIn(str(public.key_size), kind)
            self.row(BAD, transit.seal, name)
            for bits in [256, 384, 512] if "rsa" in kind else [224, 256, 384, 512]:
                with self.subTest(kind=kind, bits=bits):
                    self.check(name, public, bits)

    def check(self, name, public, bits):
        function = getattr(hashes, f"SHA{bits}")()
        schemes = {
            None: [padding.PSS(padding.MGF1(function), bits // 8), function],
            "pkcs1v15": [padding.PKCS1v15(), function],
        }
        if isinstance(public, ec.EllipticCurvePublicKey):
            schemes = {None: [ec.ECDSA(function)]}
        digest = b64(hashlib.new(function.name, b"text").digest())
        for algorithm, scheme in schemes.items():
            options = {"hash_algorithm": f"sha2-{bits}", "signature_algorithm": algorithm}
            for text in [TEXT, digest]:
                reply = transit.sign_data(name, text, prehashed=text == digest, **options)
                signed = reply["signature"]
                public.verify(raw(signed[9:]), b"text", *scheme)
            self.assertTrue(is_valid(name, signature=signed, **options))
            self.assertFalse(is_valid(name, digest, signature=signed, **options))

    def test_ed25519_and_jws(self):
        name = transit.create("ed25519")
        point = raw(transit.read_key(name)["keys"]["1"]["public_key"])
        (reply,) = transit.sign_data(name, batch_input=[{"input": TEXT}])["batch_results"]
        public = ed25519.Ed25519PublicKey.from_public_bytes(point)
        public.verify(raw(reply["signature"][9:]), b"text")
        name = transit.create("ecdsa-p256")
        public = load_pem_public_key(transit.read_key(name)["keys"]["1"]["public_key"].encode())
        signed = transit.sign_data(name, TEXT, marshaling_algorithm="jws")["signature"]
        r, s = divmod(int.from_bytes(base64.urlsafe_b64decode(signed[9:] + "=="), "big"), 1 << 256)
        public.verify(utils.encode_dss_signature(r, s), b"text", ec.ECDSA(hashes.SHA256()))
        self.assertTrue(is_valid(name, signature=signed, marshaling_algorithm="jws"))

    def test_signatures_of_both_apis_verify_after_a_rotation(self):
        name = transit.create("ecdsa-p256")
        options = {"KeyId": f"alias/{name}", "Message": b"m", "SigningAlgorithm": "ECDSA_SHA_256"}
        of_kms = kms.Sign(**options)["Signature"]
        signed = transit.sign_data(name, TEXT)["signature"]
        transit.rotate_key(name)
        self.assertTrue(is_valid(name, signature=signed))
        self.row("ok", kms.Verify, Signature=of_kms, **options)
        configure(name, min_decryption_version=2)
        self.row("KMSInvalidSignature", kms.Verify, Signature=of_kms, **options)

    def test_hmacs(self):
        secret = os.urandom(32)
        hsm(f"kms key adopt {imported_key(secret, 'generic-secret')} --alias alias/known")
        for bits in [224, 256, 384, 512]:
            mac = transit.generate_hmac("known", TEXT, algorithm=f"sha2-{bits}")["hmac"]
            self.assertEqual(mac, "vault:v1:" + b64(hmac.digest(secret, b"text", f"sha{bits}")))
        transit("keys/mac", type="hmac", key_size=64)
        for name in ["mac", transit.create(), transit.create("ed25519")]:
            old = transit.generate_hmac(name, TEXT)["hmac"]
            transit.rotate_key(name)
            new = transit.generate_hmac(name, TEXT)["hmac"]
            valid = [is_valid(name, hmac=mac) for mac in [old, new, new[:9] + old[9:]]]
            self.assertEqual(valid, [True, True, False])


class Keys(Table):
    def test_creation_and_deletion(self):
        name = transit.create(auto_rotate_period="24h")
        key, sealed = key_id(name), transit.seal(name)
        self.assertEqual(transit.create_key(name)["auto_rotate_period"], 86400)
        self.row("ok", transit.create_key, name, auto_rotate_period="24h")
        self.row(BAD, transit.create_key, name, auto_rotate_period="48h")
        self.row(BAD, transit.create_key, name, key_type="ed25519")
        self.assertIn(name, transit.list_keys()["keys"])
        self.row(BAD, transit.delete_key, name)
        configure(name, deletion_allowed=True)
        transit.delete_key(name)
        self.row("InvalidPath", transit.read_key, name)
        transit.create_key(name)
        self.row(BAD, transit.open, name, sealed)
        kms.CancelKeyDeletion(KeyId=key)
        kms.EnableKey(KeyId=key)
        self.assertEqual(transit.open(kms.name(key), sealed), b"text")

    def test_pages_are_cached_until_any_gateway_changes_an_alias(self):
        prefix, key, other = unique(), kms.create(), Kms(Gateway())

        def page(after):
            path = f"{gateway.url}/v1/transit/keys?limit=2&after={prefix}{after}"
            names = json.loads(send(path, "LIST", None, TOKEN)[1])["data"]["keys"]
            return [name.removeprefix(prefix) for name in names]

        for name in ["d", "b", "b/nested", "a", "e", "f"]:
            other.CreateAlias(AliasName=f"alias/{prefix}{name}", TargetKeyId=key)
        await_replicas()
        self.assertEqual([page(""), page("b"), page("c")], [["a", "b"], ["d", "e"], ["d", "e"]])
        other.CreateAlias(AliasName=f"alias/{prefix}c", TargetKeyId=key)
        self.assertEqual(page("b"), ["c", "d"])
        other.DeleteAlias(AliasName=f"alias/{prefix}d")
        self.assertEqual(page("b"), ["c", "e"])

    def test_the_rights_to_a_name_restore_its_deleted_key(self):
        app, same = Transit(gateway, keys="alias/p*"), Kms(gateway, keys="alias/p*")
        sealed, key = app.seal("payments"), key_id("payments")
        app.update_key_configuration("payments", deletion_allowed=True)
        app.delete_key("payments")
        await_replicas()
        self.assertRegex(
            run("hsm kms key list").stdout, "formerly alias/payments +pending-deletion"
        )
        self.row("AccessDenied", Kms(gateway, keys="alias/q*").CancelKeyDeletion, KeyId=key)
        same.CancelKeyDeletion(KeyId=key)
        await_replicas()
        same.EnableKey(KeyId=key)
        same.CreateAlias(AliasName="alias/payments", TargetKeyId=key)
        self.assertEqual(app.open("payments", sealed), b"text")
        kms.DeleteAlias(AliasName="alias/payments")
        until(lambda: outcome(same.describe, key) == "AccessDenied")

    def test_a_key_with_other_names_is_not_deleted(self):
        for prefix in ["", "not/for/transit/"]:
            name = transit.create()
            other = "alias/" + kms.name(key_id(name), prefix)
            configure(name, deletion_allowed=True)
            self.assertRaisesRegex(Exception, "has other aliases", transit.delete_key, name)
            self.row("ok", transit.seal, name, key_version=1)
            self.row("ok", kms.seal, other)
            kms.DeleteAlias(AliasName=other)
            self.row("ok", transit.delete_key, name)

    def test_states(self):
        for change, of_rules in [("DisableKey", "ok"), ("ScheduleKeyDeletion", BAD)]:
            name, pair = transit.create(), transit.create("ed25519")
            sealed = transit.seal(name)
            transit.generate_hmac(name, TEXT)
            for alias in [name, pair]:
                kms(change, KeyId=key_id(alias))
            self.row(BAD, transit.seal, name)
            self.row(BAD, transit.open, name, sealed)
            self.row(BAD, transit.generate_hmac, name, TEXT)
            self.row(BAD, transit.rotate_key, name)
            self.row(BAD, configure, name, auto_rotate_period="24h")
            self.row(BAD, transit.sign_data, pair, TEXT)
            self.row(BAD, transit.read_key, pair)
            self.row("ok", transit.read_key, name)
            self.row(of_rules, configure, pair, deletion_allowed=True)

    def test_unsupported_features(self):
        name = transit.create()
        for flag in ["exportable", "allow_plaintext_backup", "convergent_encryption"]:
            self.assertRaisesRegex(Exception, f"{flag} is not", transit, "keys/k", **{flag: True})
        self.row(BAD, transit.create, "chacha20-poly1305")
        self.row(BAD, transit.seal, name, nonce=TEXT)
        self.row("InvalidPath", transit.export_key, name, "encryption-key")
        self.row("InvalidPath", transit.backup_key, name)
        self.row("InvalidPath", transit, f"keys/{name}/import")
        for field in ["X-Vault-Namespace", "X-Vault-Wrap-TTL"]:
            url = f"{gateway.url}/v1/transit/keys/{name}"
            self.assertEqual(send(url, headers=TOKEN | {field: "1"})[0], 400)


class Access(Table):
    def test_tokens(self):
        own = Transit(gateway)
        self.assertTrue(own.client.is_authenticated())
        for token in ["", "x", own.key["secret"][:-1], f"{kms.key['id']}.{kms.key['secret']}"]:
            self.row("Forbidden", Transit(gateway, {"secret": token}).create)
        hsm(f"kms access-key delete --yes {own.key['id']}")
        until(lambda: not own.client.is_authenticated())

    def test_each_path_needs_its_actions(self):
        name, pair = transit.create(), transit.create("ed25519")
        sealed, mac = transit.seal(name), transit.generate_hmac(name, TEXT)["hmac"]
        signature, config = transit.sign_data(pair, TEXT)["signature"], f"keys/{name}/config"
        configure(pair, min_encryption_version=1)
        rotating = {"auto_rotate_period": "24h"}
        rows = {
            "Encrypt": lambda client: client.seal(name),
            "Decrypt": lambda client: client.open(name, sealed),
            "ReEncryptFrom,ReEncryptTo": lambda client: client.rewrap_data(name, sealed),
            "GenerateDataKey": lambda client: client.generate_data_key(name, "plaintext"),
            "GenerateDataKeyWithoutPlaintext": lambda client: client.generate_data_key(
                name, "wrapped"
            ),
            "Sign": lambda client: client.sign_data(pair, TEXT),
            "Verify": lambda client: client.verify_signed_data(pair, TEXT, signature),
            "GenerateMac": lambda client: client.generate_hmac(name, TEXT),
            "VerifyMac": lambda client: client.verify_signed_data(name, TEXT, hmac=mac),
            "CreateKey,CreateAlias": lambda client: client.create(),
            "CreateKey,CreateAlias,EnableKeyRotation": lambda client: client.create(**rotating),
            "DescribeKey,GetPublicKey": lambda client: client.read_key(pair),
            "ListAliases": lambda client: client.list_keys(),
            "RotateKeyOnDemand": lambda client: client.rotate_key(name),
            "EnableKeyRotation": lambda client: client(config, auto_rotate_period="24h"),
            "DisableKeyRotation": lambda client: client(config, auto_rotate_period=0),
            "PutKeyPolicy": lambda client: client(config, deletion_allowed=True),
            "GetPublicKey": lambda client: client.client.read(f"transit/export/public-key/{pair}"),
            "GenerateRandom": lambda client: client.generate_random_bytes(1),
            "ScheduleKeyDeletion,PutKeyPolicy": lambda client: client.trim_key(pair, 1),
            "ScheduleKeyDeletion,DeleteAlias": lambda client: client.delete_key(name),
        }
        every, outsider = set(",".join(rows).split(",")), Transit(gateway, keys="own,alias/other")
        without = {action: Transit(gateway, actions=",".join(every - {action})) for action in every}
        for actions, call in rows.items():
            with self.subTest(actions=actions):
                is_keyless = actions in ["ListAliases", "GenerateRandom"]
                self.row("ok" if is_keyless else "Forbidden", call, outsider)
                for action in actions.split(","):
                    self.row("Forbidden", call, without[action])
                self.row("ok", call, Transit(gateway, actions=actions))
        self.row(BAD, without["CreateKey"].seal, unique())
