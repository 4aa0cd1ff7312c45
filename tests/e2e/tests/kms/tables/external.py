"""Keys with Origin=EXTERNAL, whose material is wrapped as AWS's guide describes."""

import hmac
import itertools
import json
import os
import time
from pathlib import Path

from cryptography.hazmat.primitives import hashes, keywrap, serialization
from cryptography.hazmat.primitives.asymmetric import ec, mlkem, padding, rsa
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from apis import IAM, Kms, Table, Transit, outcome
from programs import Gateway, await_replicas, hsm, run_maintenance, run_out, timers, until

gateway = Gateway()
kms = Kms(gateway)
FOREVER, PENDING = {"ExpirationModel": "KEY_MATERIAL_DOES_NOT_EXPIRE"}, "KMSInvalidState"
SIGN = {"KeyUsage": "SIGN_VERIFY"}


def create(**parameters):
    return kms.create(Origin="EXTERNAL", **parameters)


def wrapped(key, material, algorithm="RSAES_OAEP_SHA_256", client=kms):
    """Returns the parameters of ImportKeyMaterial."""
    given = client.GetParametersForImport(
        KeyId=key, WrappingAlgorithm=algorithm, WrappingKeySpec="RSA_2048"
    )
    public = serialization.load_der_public_key(given["PublicKey"])
    function = hashes.SHA1() if algorithm.endswith("_1") else hashes.SHA256()
    oaep, tail = padding.OAEP(padding.MGF1(function), function, None), b""
    if "AES_KEY_WRAP" in algorithm:
        temporary = os.urandom(32)
        material, tail = temporary, keywrap.aes_key_wrap_with_padding(temporary, material)
    encrypted = public.encrypt(material, oaep) + tail
    return {"KeyId": key, "ImportToken": given["ImportToken"], "EncryptedKeyMaterial": encrypted}


def pkcs8(private):
    formats = serialization.Encoding.DER, serialization.PrivateFormat.PKCS8
    return private.private_bytes(*formats, serialization.NoEncryption())


def colliding(check_value):
    """Returns two secrets whose check values, of three bytes, are equal."""
    seen = {}
    for number in itertools.count():
        secret = number.to_bytes(32, "big")
        if (other := seen.setdefault(check_value(secret)[:3], secret)) != secret:
            return secret, other


def state(key):
    await_replicas()
    return kms.describe(key)["KeyState"]


def labels():
    return [key["label"] for key in hsm("key list")["keys"]]


class External(Table):
    def test_a_symmetric_key_is_imported_deleted_and_imported_again(self):
        key, material = create(), os.urandom(32)
        described = kms.describe(key)
        self.assertEqual((described["Origin"], described["Enabled"]), ("EXTERNAL", False))
        name, request = kms.name(key), wrapped(key, material) | FOREVER
        self.assertNotIn("CurrentKeyMaterialId", described)
        for operation in [kms.EnableKey, kms.DisableKey, kms.RotateKeyOnDemand]:
            self.row(PENDING, operation, KeyId=key)
        self.row("UnsupportedOperation", kms.EnableKeyRotation, KeyId=key)
        self.row(PENDING, kms.seal, key)
        self.row("InvalidRequest", Transit(gateway).generate_hmac, name, "")
        self.row(
            "IncorrectKeyMaterial", kms.ImportKeyMaterial, **wrapped(key, bytes(16)), **FOREVER
        )
        self.assertEqual(state(key), "PendingImport")

        material_id = kms.ImportKeyMaterial(**request)["KeyMaterialId"]
        self.assertEqual(state(key), "Enabled")
        self.assertEqual(kms.describe(key)["CurrentKeyMaterialId"], material_id)
        blob = kms.seal(key)
        self.row("UnsupportedOperation", kms.RotateKeyOnDemand, KeyId=key)
        self.row("UnsupportedOperation", kms.EnableKeyRotation, KeyId=key)
        other = wrapped(key, os.urandom(32), "RSAES_OAEP_SHA_1") | FOREVER
        self.row("IncorrectKeyMaterial", kms.ImportKeyMaterial, **other)
        self.row(
            "UnsupportedOperation", kms.ImportKeyMaterial, ImportType="NEW_KEY_MATERIAL", **other
        )

        kms.DeleteImportedKeyMaterial(KeyId=key)
        self.assertEqual(state(key), "PendingImport")
        self.assertEqual(kms.describe(key)["CurrentKeyMaterialId"], material_id)
        self.assertNotIn(f"kms/{key}", labels())
        self.row(PENDING, kms.open, blob)
        self.row("IncorrectKeyMaterial", kms.ImportKeyMaterial, **other)
        kms.ImportKeyMaterial(KeyMaterialId=material_id, KeyMaterialDescription="again", **request)
        self.assertEqual((state(key), kms.open(blob)), ("Enabled", b"text"))
        (entry,) = kms.ListKeyRotations(KeyId=key, IncludeKeyMaterial="ALL_KEY_MATERIAL")[
            "Rotations"
        ]
        self.assertEqual(
            (entry["ImportState"], entry["KeyMaterialDescription"]), ("IMPORTED", "again")
        )

    def test_the_key_uses_the_imported_material(self):
        secret, key = os.urandom(32), create(KeySpec="HMAC_256", KeyUsage="GENERATE_VERIFY_MAC")
        kms.ImportKeyMaterial(**wrapped(key, secret), **FOREVER)
        await_replicas()
        mac = kms.GenerateMac(KeyId=key, Message=b"m", MacAlgorithm="HMAC_SHA_256")["Mac"]
        self.assertEqual(mac, hmac.digest(secret, b"m", "sha256"))
        for spec, private, algorithm in [
            ("ECC_NIST_P256", ec.generate_private_key(ec.SECP256R1()), "RSAES_OAEP_SHA_256"),
            ("RSA_2048", rsa.generate_private_key(65537, 2048), "RSA_AES_KEY_WRAP_SHA_256"),
        ]:
            key = create(KeySpec=spec, **SIGN)
            request = wrapped(key, pkcs8(private), algorithm) | FOREVER
            for _ in range(2):
                kms.ImportKeyMaterial(**request)
                await_replicas()
            public = serialization.load_der_public_key(kms.GetPublicKey(KeyId=key)["PublicKey"])
            self.assertEqual(public, private.public_key())
        self.row("Validation", wrapped, key, b"")

    def test_an_ml_kem_key_is_imported(self):
        private = mlkem.MLKEM768PrivateKey.generate()
        key = create(KeySpec="ML_KEM_768", KeyUsage="ENCAPSULATE_DECAPSULATE")
        kms.ImportKeyMaterial(**wrapped(key, pkcs8(private), "RSA_AES_KEY_WRAP_SHA_256"), **FOREVER)
        await_replicas()
        secret, blob = private.public_key().encapsulate()
        reply = kms.Decapsulate(
            KeyId=key, EncapsulationAlgorithm="ML_KEM", SharedSecretCiphertextBlob=blob
        )
        self.assertEqual(reply["SharedSecret"], secret)

    def test_refused_imports_leave_the_key_usable(self):
        first, second = [pkcs8(ec.generate_private_key(ec.SECP256R1())) for _ in range(2)]
        key, other = [create(KeySpec="ECC_NIST_P256", **SIGN) for _ in range(2)]
        kms.ImportKeyMaterial(**wrapped(other, first), **FOREVER)
        request, soon = wrapped(key, second), time.time() + 3600
        for expected, changes in [
            ("IncorrectKeyMaterial", wrapped(key, first) | FOREVER),
            ("InvalidCiphertext", {"EncryptedKeyMaterial": bytes(256)} | FOREVER),
            ("InvalidImportToken", {"KeyId": other} | FOREVER),
            ("InvalidImportToken", {"ImportToken": request["ImportToken"][:-1]} | FOREVER),
            ("UnsupportedOperation", {"KeyId": kms.create()} | FOREVER),
            ("Validation", {}),
            ("Validation", {"ValidTo": soon} | FOREVER),
            ("Validation", {"ValidTo": soon - 7200}),
            ("Validation", {"ValidTo": soon + 365 * 86400}),
            ("ok", {"ValidTo": soon}),
        ]:
            self.row(expected, kms.ImportKeyMaterial, **request | changes)
        self.row("UnsupportedOperation", wrapped, key, b"", "RSAES_PKCS1_V1_5")

    def test_material_and_tokens_expire(self):
        key, material = create(), os.urandom(32)
        requests = [wrapped(key, material) for _ in range(9)]
        self.row("InvalidImportToken", kms.ImportKeyMaterial, **requests[0], **FOREVER)
        end = int(time.time()) + 7200
        kms.ImportKeyMaterial(ValidTo=end, **requests[1])
        self.assertEqual((state(key), kms.describe(key)["ValidTo"].timestamp()), ("Enabled", end))
        blob = kms.seal(key)
        for _ in range(2):
            run_maintenance("+400d")
        self.row("ok", kms.open, blob)
        running = timers(key)
        self.assertCountEqual(running.values(), [0] + 8 * [1])
        run_out(*[label for label, days in running.items() if days == 0])
        run_maintenance("+3h")
        self.assertEqual((state(key), f"kms/{key}" in labels()), ("PendingImport", False))

        # No maintenance runs now, so the gateway itself must refuse the expired material.
        until(
            lambda: outcome(kms.ImportKeyMaterial, ValidTo=time.time() + 3, **requests[1]) == "ok"
        )
        until(lambda: outcome(kms.open, blob) == PENDING)
        kms.ImportKeyMaterial(**requests[1], **FOREVER)
        self.assertEqual((state(key), kms.open(blob)), ("Enabled", b"text"))
        old = requests[1]["ImportToken"][:-8] + bytes(8)
        self.row(
            "ExpiredImportToken",
            kms.ImportKeyMaterial,
            **requests[1] | {"ImportToken": old},
            **FOREVER,
        )
        wrapping_keys = str(labels()).count("wrapping-key")
        run_out(*timers(key))
        for _ in range(2):
            run_maintenance("+25h")
        self.assertEqual(str(labels()).count("wrapping-key"), wrapping_keys - 8)
        self.assertNotIn(f"kms-countdown:{key}", str(hsm("object list")))

    def test_deletion_covers_the_material_and_the_placeholder(self):
        empty, key = create(), create()
        request = wrapped(key, os.urandom(32)) | FOREVER
        kms.ImportKeyMaterial(**request)

        def states():
            await_replicas()
            listed = {entry["key_id"]: entry["state"] for entry in hsm("kms key list")["keys"]}
            placeholder = hsm(f"key info kms/{key}/placeholder")["state"]
            return [state(empty), listed[empty], state(key), placeholder]

        await_replicas()
        for each in [empty, key]:
            kms.ScheduleKeyDeletion(KeyId=each)
        self.assertEqual(states(), ["PendingDeletion", "pending-deletion"] * 2)
        self.row(PENDING, kms.ImportKeyMaterial, **request)
        for each in [empty, key]:
            kms.CancelKeyDeletion(KeyId=each)
        self.assertEqual(states(), ["PendingImport", "pending-import", "Disabled", "disabled"])

    def test_other_material_with_the_same_check_value_is_refused(self):
        def check_value(secret):
            return Cipher(algorithms.AES(secret), modes.ECB()).encryptor().update(bytes(16))

        key, (first, second) = create(), colliding(check_value)
        kms.ImportKeyMaterial(**wrapped(key, first), **FOREVER)
        await_replicas()
        self.assertIn(check_value(second)[:3].hex(), str(hsm(f"key info kms/{key}")).lower())
        kms.DeleteImportedKeyMaterial(KeyId=key)
        self.row("IncorrectKeyMaterial", kms.ImportKeyMaterial, **wrapped(key, second), **FOREVER)

    def test_material_that_arrives_after_its_deletion_keeps_its_expiry(self):
        key, material, end = create(), os.urandom(32), int(time.time()) + 7200
        kms.ImportKeyMaterial(ValidTo=end, **wrapped(key, material))
        await_replicas()
        kms.DeleteImportedKeyMaterial(KeyId=key)
        self.assertEqual((state(key), kms.describe(key).get("ValidTo")), ("PendingImport", None))
        # The last step of an import that recorded its expiry before the deletion.
        file = Path(key)
        file.touch(0o600)
        file.write_bytes(material)
        hsm(f"key import --form aes --usage encrypt --label kms/{key} --file {file}")
        self.assertEqual((state(key), kms.describe(key)["ValidTo"].timestamp()), ("Enabled", end))

    def test_material_follows_a_deletion_that_saw_only_the_placeholder(self):
        keys = imported, scanned, restored = create(), create(), create()
        requests = [wrapped(key, os.urandom(32)) | FOREVER for key in keys]
        for request in requests:
            kms.ImportKeyMaterial(**request)
        await_replicas()
        for key in [imported, scanned]:
            hsm(f"key schedule-deletion kms/{key}/placeholder --after 7d --yes --wait")
        kms.ScheduleKeyDeletion(KeyId=restored)
        await_replicas()
        hsm(f"key cancel-deletion kms/{restored}")
        kms.ImportKeyMaterial(**requests[0])
        self.assertEqual(state(imported), "PendingDeletion")
        run_maintenance("+400d")
        self.assertEqual([state(scanned), state(restored)], ["PendingDeletion", "Disabled"])
        self.assertGreater(kms.describe(scanned)["DeletionDate"].timestamp(), time.time() + 5e5)
        self.assertEqual(hsm(f"key info kms/{restored}/placeholder")["state"], "disabled")

    def test_a_key_that_hsm_has_restored_outlasts_its_material(self):
        for is_placeholder_gone in [False, True]:
            key = create()
            request = wrapped(key, os.urandom(32)) | FOREVER
            kms.ImportKeyMaterial(**request)
            await_replicas()
            blob = kms.seal(key)
            kms.ScheduleKeyDeletion(KeyId=key)
            await_replicas()
            hsm(f"key cancel-deletion kms/{key}")
            hsm(f"key enable kms/{key} --wait")
            if is_placeholder_gone:
                hsm(f"key delete kms/{key}/placeholder --yes --wait")
            kms.DeleteImportedKeyMaterial(KeyId=key)
            self.assertEqual(state(key), "PendingImport")
            kms.ImportKeyMaterial(**request)
            self.assertEqual((state(key), kms.open(blob)), ("Enabled", b"text"))

    def test_permissions_and_conditions(self):
        app, material = Kms(gateway), os.urandom(32)
        common = {"Principal": {"AWS": f"{IAM}root"}, "Resource": "*"}
        limits = [
            ("GetParametersForImport", "StringNotLike", "kms:WrappingAlgorithm", "*_256"),
            ("GetParametersForImport", "StringNotEquals", "kms:WrappingKeySpec", "RSA_2048"),
            ("ImportKeyMaterial", "StringNotEquals", "kms:ExpirationModel", "KEY_MATERIAL_EXPIRES"),
            ("ImportKeyMaterial", "NumericGreaterThan", "kms:ValidTo", time.time() + 7200),
        ]
        statements = [common | {"Effect": "Allow", "Action": "kms:*"}] + [
            common
            | {"Effect": "Deny", "Action": f"kms:{action}", "Condition": {test: {name: value}}}
            for action, test, name, value in limits
        ]
        key = create(Policy=json.dumps({"Statement": statements}))
        self.row("AccessDenied", wrapped, key, material, "RSAES_OAEP_SHA_1")
        request = wrapped(key, material, client=app) | {"ValidTo": time.time() + 3600}
        self.row("AccessDenied", app.ImportKeyMaterial, **wrapped(key, material), **FOREVER)
        self.row("AccessDenied", app.ImportKeyMaterial, **request | {"ValidTo": time.time() + 9000})
        for other in [Kms(gateway, actions="Encrypt,DescribeKey"), Kms(gateway, keys="own")]:
            self.row("AccessDenied", wrapped, key, material, client=other)
            self.row("AccessDenied", other.ImportKeyMaterial, **request)
            self.row("AccessDenied", other.DeleteImportedKeyMaterial, KeyId=key)
        self.row("ok", app.ImportKeyMaterial, **request)
