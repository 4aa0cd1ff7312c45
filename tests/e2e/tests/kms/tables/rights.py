"""Principals, key policies, and the commands `hsm kms`."""

import json
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from apis import ARN, IAM, Kms, Table, Transit, Xks, b64, outcome, raw
from programs import Gateway, access_key, await_replicas, external_key, hsm, run, unique, until

gateway = Gateway()
admin = Kms(gateway)
DENIED, MALFORMED = "AccessDenied", "MalformedPolicyDocument"
TENANT = "kms:EncryptionContext:tenant"
OVERLY_PERMISSIVE = {"ForAllValues:StringEquals": {TENANT: "a"}}


def allow(who, action="kms:*", **more):
    return {"Effect": "Allow", "Principal": {"AWS": who}, "Action": action, "Resource": "*"} | more


def policy(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": [allow(admin.arn), *statements]})


class Rights(Table):
    def test_keys_of_a_principal(self):
        by_id, by_alias, other = admin.create(), admin.create(), admin.create()
        app = Kms(gateway, keys=f"own,key/{by_id},alias/app*")
        alias = "alias/" + admin.name(by_alias, "app")
        for key in [by_id, by_alias, alias, app.create()]:
            self.assertEqual(app.open(app.seal(key)), b"text")
        self.row(DENIED, app.seal, other)
        admin.DeleteAlias(AliasName=alias)
        self.row(DENIED, app.seal, by_alias)

    def test_aliases_and_re_encryption_lead_to_no_other_key(self):
        app, other = Kms(gateway, keys="own,alias/app*"), admin.create()
        own = app.create()
        mine, theirs = "alias/" + app.name(own, "app"), "alias/" + admin.name(other)
        guarded = "alias/" + admin.name(admin.create(Policy=policy()), "app")
        self.row(DENIED, app.name, other, "app")
        self.row(DENIED, app.name, own, "other")
        for alias, key in [(mine, other), (theirs, own), (guarded, own)]:
            self.row(DENIED, app.UpdateAlias, AliasName=alias, TargetKeyId=key)
        for alias in [theirs, guarded]:
            self.row(DENIED, app.DeleteAlias, AliasName=alias)
            self.row(DENIED, app.ReEncrypt, CiphertextBlob=admin.seal(alias), DestinationKeyId=own)
        self.row(DENIED, app.ReEncrypt, CiphertextBlob=app.seal(own), DestinationKeyId=other)


class Policies(Table):
    def test_a_policy_grants_and_restricts_access(self):
        strong, weak = Kms(gateway), Kms(gateway, actions="ListKeys", keys="own")
        key, root = admin.create(), allow(f"{IAM}root")
        for statements, for_strong, for_weak in [
            ([], DENIED, DENIED),
            ([root], "ok", DENIED),
            ([allow(weak.arn, "kms:Encrypt", Resource=f"{ARN}key/{key}")], DENIED, "ok"),
            ([allow(weak.arn, "kms:Decrypt")], DENIED, DENIED),
            ([allow("*"), allow(strong.arn, "kms:En*", Effect="Deny")], DENIED, "ok"),
        ]:
            admin.PutKeyPolicy(KeyId=key, Policy=policy(*statements))
            self.row(for_strong, strong.seal, key)
            self.row(for_weak, weak.seal, key)

    def test_a_condition_holds_in_all_apis(self):
        app, transit = Kms(gateway, name="tenant-a"), Transit(gateway, name="tenant-a")
        key = admin.create(Policy=policy(allow(app.arn, Condition={"StringEquals": {TENANT: "a"}})))
        self.assertEqual(app.open(app.seal(key, tenant="a"), tenant="a"), b"text")
        for context in [{}, {"tenant": "b"}]:
            self.row(DENIED, app.seal, key, **context)
            self.row(DENIED, app.open, admin.seal(key, **context), **context)
        self.row(DENIED, app.seal, key, tenant="b", Tenant="a")
        self.row("Forbidden", transit.seal, admin.name(key))
        self.row("404 KeyNotFound", Xks(gateway, name="tenant-a").seal, key)

    def test_a_ciphertext_opens_only_by_its_api(self):
        key, transit = admin.create(), Transit(gateway)
        name, blob = admin.name(key), admin.seal(key)
        text = f"vault:v1:{b64(blob[33:])}"
        for aad in [b"", blob[:33], b"\xff\xffkms\0" + blob[:33]]:
            self.row("InvalidRequest", transit.open, name, text, associated_data=b64(aad))
        self.row("InvalidCiphertext", admin.open, blob[:33] + raw(transit.seal(name)[9:]))

    def test_unenforceable_policies_are_refused(self):
        key = admin.create()
        for expected, text in [
            (MALFORMED, "{"),
            (MALFORMED, policy(allow(f"{IAM}user/nobody"))),
            (MALFORMED, policy(allow("111111111111"))),
            (MALFORMED, policy(allow("*", "kms:Decrpyt"))),
            (MALFORMED, policy(allow("*", Condition={"IpAddress": {"aws:SourceIp": "::1"}}))),
            (MALFORMED, policy(allow("*", Effect="Deny", Resource=f"{ARN}key/{uuid.uuid4()}"))),
            (MALFORMED, policy(allow("*", Condition={"StringLike": {TENANT: ["*a" * 99] * 3}}))),
            ("ok", policy(allow("*", Condition={"StringLike": {TENANT: ["a" * 99 + "*"] * 30}}))),
            ("LimitExceeded", "{" * 20_000),
            (MALFORMED, policy(allow("*", Condition=OVERLY_PERMISSIVE))),
            (MALFORMED, policy(allow("*", "Decrypt"))),
        ]:
            self.row(expected, admin.PutKeyPolicy, KeyId=key, Policy=text)
            self.row(expected, admin.create, Policy=text)

    def test_a_stored_policy_that_is_now_refused(self):
        app, key = Kms(gateway, actions="ListKeys", keys="own"), admin.create()
        text = policy(allow(app.arn, "kms:Decrypt", Condition=OVERLY_PERMISSIVE))
        # Writes the record as an earlier release did.
        label, file = f"kms-key:{key}", Path(unique())
        hsm(f"object show {label} --out {file}")
        file.write_text(json.dumps(json.loads(file.read_text()) | {"policy": text}))
        hsm(f"object delete --yes {label}")
        hsm(f"object create --class data --label {label} --id {b'kms-key:'.hex()} --file {file}")
        await_replicas()

        self.assertEqual(admin.GetKeyPolicy(KeyId=key)["Policy"], text)
        admin.UpdateKeyDescription(KeyId=key, Description="the record can be changed")
        self.row("ok", app.open, admin.seal(key, tenant="a"), tenant="a")
        for context in [{}, {"other": "b"}, {"tenant": "b"}]:
            self.row(DENIED, app.open, admin.seal(key, **context), **context)

        def defect():
            listed = hsm("kms key list")["keys"]
            return next(entry["policy_defect"] for entry in listed if entry["key_id"] == key)

        self.assertIn("OverlyPermissiveCondition", defect())
        self.assertIn(f"The policy of kms/{key} is invalid", run("hsm kms key list").stderr)
        Gateway().await_log(f"invalid key policy.*{key}.*OverlyPermissiveCondition")
        admin.PutKeyPolicy(KeyId=key, Policy=policy())
        until(lambda: defect() is None)

    def test_a_lockout_and_its_rescue(self):
        key, nobody = admin.create(), policy(allow("*", Effect="Deny"))
        self.row(MALFORMED, admin.PutKeyPolicy, KeyId=key, Policy=nobody)
        admin.PutKeyPolicy(KeyId=key, Policy=nobody, BypassPolicyLockoutSafetyCheck=True)
        self.row(DENIED, admin.describe, key)
        self.assertEqual(hsm(f"kms key reset-policy {key}")["old_policy"], nobody)
        self.row("ok", admin.describe, key)

    def test_a_request_in_flight_does_not_bring_a_right_back(self):
        app, key = Kms(gateway), admin.create()

        def put(by, *statements):
            return outcome(by.PutKeyPolicy, KeyId=key, Policy=policy(*statements))

        for _ in range(15):
            put(admin, allow(app.arn))
            with ThreadPoolExecutor(6) as threads:
                for _ in range(12):
                    threads.submit(put, app, allow(app.arn, Sid=unique()))
                until(lambda: put(admin) == "ok")
            self.assertEqual(admin.GetKeyPolicy(KeyId=key)["Policy"], policy())


class Commands(Table):
    def refused(self, line, expected):
        with self.subTest(line):
            result = run(f"hsm {line}")
            self.assertNotEqual(result.returncode, 0)
            self.assertIn(expected, result.stderr)

    def test_principal_lifecycle(self):
        hsm("kms principal set life --actions Encrypt --keys *")
        created, key = hsm("kms access-key create --name life"), admin.create()
        app = Kms(gateway, created)
        blob = app.seal(key)
        self.row(DENIED, app.open, blob)
        hsm("kms principal set life --actions Decrypt")
        until(lambda: outcome(app.seal, key) == DENIED)
        self.row("ok", app.open, blob)
        self.assertRegex(run("hsm kms principal list").stdout, r"life +kms:Decrypt +\*")
        self.assertRegex(run("hsm kms access-key list").stdout, f"{created['id']} +life +kms")
        self.assertNotIn(created["secret"], str(hsm("kms access-key list")))
        self.refused("kms access-key create --name life --actions *", "different permissions")
        self.refused("kms principal delete life", "has access keys")
        self.refused(f"kms access-key delete {created['id']}", "--yes")
        hsm(f"kms access-key delete {created['id']} --yes")
        until(lambda: outcome(app.open, blob) == "UnrecognizedClient")
        self.assertNotIn(created["id"], str(hsm("key list")))
        admin.PutKeyPolicy(KeyId=key, Policy=policy(allow(app.arn)))
        self.refused("kms principal delete life", key)
        admin.PutKeyPolicy(KeyId=key, Policy=policy())
        hsm("kms principal delete life")
        self.refused("kms principal delete life", "no such principal")

    def test_credential_output_formats(self):
        create = "kms access-key create --name given --actions * --keys *"
        line = "^export AWS_ACCESS_KEY_ID=[A-Z2-7]{20} AWS_SECRET_ACCESS_KEY=[0-9a-f]{64}\n+$"
        self.assertRegex(run(f"hsm {create}").stdout, line)
        self.assertRegex(run(f"hsm {create} --for transit").stdout, r"^export VAULT_TOKEN=\S+\n+$")
        output = hsm(f"{create} --for xks --prefix /p --out store.json")
        self.assertNotIn("secret", output)
        self.refused(f"{create} --out store.json", "store.json")
        self.assertEqual(Path("store.json").stat().st_mode & 0o777, 0o600)
        file = json.loads(Path("store.json").read_text())
        self.assertEqual(file["XksProxyUriPath"], "/p/kms/xks/v1")
        given = file["XksProxyAuthenticationCredential"]
        key = {"id": given["AccessKeyId"], "secret": given["RawSecretAccessKey"]}
        self.row("ok", Xks(gateway, key, "/p"), "health")

    def test_mistakes(self):
        for line, expected in [
            ("access-key create --name new", "specify its permissions"),
            ("access-key create --name new --prefix /p", "--for xks"),
            ("access-key create --name new --actions * --keys * --via-services s3*", "--for xks"),
            ("access-key create --name new --for transit --aws-principals a", "--for xks"),
            ("principal set new --actions Decrpyt --keys *", "did you mean kms:Decrypt?"),
            ("principal set new --actions * --keys orders", "alias/NAME"),
            ("principal set new --actions * --keys key/billing", "alias/NAME"),
            ("access-key create --name new --for xks --actions * --keys alias/a*", "xks/LABEL"),
            (f"access-key delete {'A' * 20} --yes", "no such access key"),
            (f"key reset-policy {uuid.uuid4()}", "no such KMS key"),
            (f"key adopt sigv4/{admin.key['id']}", "for itself"),
            (f"key adopt {external_key('--key-length-bytes 16')}", "kind of key"),
        ]:
            self.refused(f"kms {line}", expected)

    def test_an_ml_kem_key_has_one_version_and_readable_secrets(self):
        closed, rotated, usable = (unique() for _ in range(3))
        generate = "key generate-asymmetric-pair ml-kem --usage encrypt --label"
        hsm(f"{generate} {closed}")
        hsm(f"{generate} {rotated} --with readable-secrets")
        hsm(f"key rotate {rotated} --keep")
        self.refused(f"kms key adopt {closed}", "readable-secrets")
        self.refused(f"kms key adopt {rotated}", "never rotated")
        hsm(f"{generate} {usable} --with readable-secrets")
        key = hsm(f"kms key adopt {usable}")["key_id"]
        self.refused(f"key rotate kms/{key} --keep", "wrong secrets")

    def test_adopted_keys_keep_their_versions(self):
        label = f"not-for-xks/{unique()}"
        hsm(f"key generate-symmetric aes --label {label} --usage encrypt")
        hsm(f"key rotate {label} --grace 1d")
        self.refused(f"kms key adopt {label}", "--keep")
        hsm(f"key rotate {label} --keep")
        key = hsm(f"kms key adopt {label} --alias alias/adopted")["key_id"]
        self.assertEqual(hsm(f"kms key adopt kms/{key} --alias alias/adopted")["key_id"], key)
        listed = {entry["label"]: entry["aliases"] for entry in hsm("kms key list")["keys"]}
        self.assertEqual(listed[f"kms/{key}"], ["alias/adopted"])
        self.assertRegex(Transit(gateway).seal("adopted"), "^vault:v3:")
        self.refused(f"kms key adopt {external_key()} --alias alias/adopted", "another key")
        self.refused(f"key rotate kms/{admin.create()} --grace 1d", "--keep")

    def test_external_keys_keep_their_versions(self):
        label = external_key()
        Xks(gateway, keys=f"xks/{label}")
        self.refused(f"key rotate {label} --grace 30d", "--keep")
        hsm(f"key rotate {label}")
        self.refused(f"kms key adopt {label}", "--force")

    def test_ciphertexts_of_rsa_outlive_a_rotation(self):
        key = admin.create(KeySpec="RSA_2048", KeyUsage="ENCRYPT_DECRYPT")
        rsa, blobs = {"KeyId": key, "EncryptionAlgorithm": "RSAES_OAEP_SHA_256"}, []
        for _ in range(2):
            blobs.append(admin.Encrypt(Plaintext=b"text", **rsa)["CiphertextBlob"])
            hsm(f"key rotate kms/{key} --keep")
        source = {f"Source{name}": value for name, value in rsa.items()}
        for blob in blobs:
            self.assertEqual(admin.Decrypt(CiphertextBlob=blob, **rsa)["Plaintext"], b"text")
            moved = admin.ReEncrypt(CiphertextBlob=blob, DestinationKeyId=admin.create(), **source)
            self.assertEqual(admin.open(moved["CiphertextBlob"]), b"text")
        self.row("InvalidCiphertext", admin.Decrypt, CiphertextBlob=bytes(256), **rsa)

    def test_no_rotation_is_scheduled_that_the_engines_would_refuse(self):
        key = hsm(f"kms key adopt --force {external_key()}")["key_id"]
        hsm(f"key set-attribute kms/{key} --off modifiable")
        await_replicas()
        self.row("KMSInvalidState", admin.EnableKeyRotation, KeyId=key)

    def test_a_secret_that_is_enabled_again(self):
        app = Kms(gateway)
        hsm(f"key disable --wait sigv4/{app.key['id']}")
        self.row("UnrecognizedClient", app.ListKeys)
        hsm(f"key enable --wait sigv4/{app.key['id']}")
        until(lambda: outcome(app.ListKeys) == "ok")

    def test_a_record_of_a_newer_version_stops_no_others(self):
        Path("newer").write_text('{"new": 1}')
        name, key = uuid.uuid4(), access_key()
        for kind in ["kms-access-key:", "kms-key:"]:
            names = f"--label {kind}{name} --id {kind.encode().hex()}"
            hsm(f"object create --class data {names} --file newer")
            self.addCleanup(hsm, f"object delete --yes {kind}{name}")
        self.row("ok", Kms(gateway, key).ListKeys)
        self.row("KMSInternal", admin.describe, str(name))
        self.assertIn("written by a newer version", gateway.log())
