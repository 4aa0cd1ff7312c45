"""How requests appear in `hsm audit export --format cloudtrail`."""

import hashlib
import json

from apis import ARN, IAM, METADATA, Kms, Table, Transit, Xks, outcome
from programs import Gateway, external_key, run, until

gateway = Gateway()
admin = Kms(gateway)
key = admin.create()


def exported():
    lines = run("hsm audit export --format cloudtrail --dir state/audit").stdout.splitlines()
    return [json.loads(line) for line in lines]


def events(client, count):
    """Waits for `count` events of a client. A request that two engines have served counts once."""

    def poll():
        arn = f"{IAM}user/{client.key['principal']}"
        own = [event for event in exported() if event["userIdentity"].get("arn") == arn]
        own = {(event["requestID"], event.get("errorCode")): event for event in own}
        # Skip the engines' own refusals, whose names don't end in "Exception".
        own = [
            event
            for event in own.values()
            if event.get("errorCode", "Exception").endswith("Exception")
        ]
        return len(own) >= count and own

    return until(poll)


class Audit(Table):
    def recorded(self, client, *expected):
        records = events(client, len(expected))
        names = [f"{event['eventName']} {event.get('errorCode', 'ok')}" for event in records]
        self.assertCountEqual([name.removesuffix("Exception") for name in names], expected)
        return records

    def test_each_decrypt_has_principal_and_context(self):
        app, expected = Kms(gateway), {}
        common = {"accessKeyId": app.key["id"], "keyArn": f"{ARN}key/{key}"}
        for number in range(50):
            context = {"order": str(number), "note": 'ü "\n'}
            blob = admin.seal(key, **context)
            reply = app.Decrypt(CiphertextBlob=blob, EncryptionContext=context)["ResponseMetadata"]
            expected[reply["RequestId"]] = common | {"encryptionContext": context}
        records = self.recorded(app, *["Decrypt ok"] * 50)
        parameters = {event["requestID"]: event["requestParameters"] for event in records}
        self.assertEqual(parameters, expected)
        self.assertEqual(run("hsm audit verify --dir state/audit").returncode, 0)

    def test_a_long_value_hides_no_other(self):
        app, lengths = Kms(gateway, keys="own"), range(1500, 2100, 10)
        for length in lengths:
            outcome(app.seal, key, a="x" * length, tenant=str(length))
        outcome(app.seal, key, **{str(number): "" for number in range(1000)})
        for event in events(app, len(lengths) + 1):
            self.assertEqual(event["requestParameters"]["keyArn"], f"{ARN}key/{key}")
            context = event["requestParameters"]["encryptionContext"]
            if isinstance(context, dict):
                sent = "x" * int(context["tenant"])
                hashed = "sha256:" + hashlib.sha256(sent.encode()).hexdigest()
                self.assertIn(context["a"], [sent, hashed])
                lengths = set(lengths) - {len(sent)}
        self.assertFalse(lengths)

    def test_refusals_and_changes(self):
        app = Kms(gateway, actions="Decrypt,CreateKey")
        app.create()
        outcome(app.seal, key)
        outcome(app.open, admin.seal(key), wrong="context")
        outcome(app.CreateGrant, KeyId=key)
        refused = ["Encrypt AccessDenied", "Decrypt InvalidCiphertext"]
        self.recorded(app, "CreateKey ok", "CreateGrant UnsupportedOperation", *refused)

    def test_xks(self):
        app, label = Xks(gateway), external_key()
        app.open(label, Xks(gateway).seal(label))
        (event,) = self.recorded(app, "Decrypt ok")
        self.assertEqual(event["requestID"], METADATA["kmsRequestId"])
        self.assertEqual(event["requestParameters"]["requestMetadata"], METADATA)
        outcome(app.post, "health", b"{")
        outcome(app.seal, label, requestMetadata=None)
        self.recorded(app, "Decrypt ok", "GetHealthStatus Validation", "Encrypt Validation")

    def test_transit(self):
        app, other, name = Transit(gateway), Transit(gateway), admin.name(key)
        good, bad = {"ciphertext": other.seal(name)}, {"ciphertext": "x"}
        outcome(app, f"decrypt/{name}", batch_input=[good, bad])
        outcome(app, f"rewrap/{name}", batch_input=[bad])
        app.verify_signed_data(name, "AAAA", hmac=other.generate_hmac(name, "")["hmac"])
        outcome(app.backup_key, name)
        refused = ["Decrypt Validation", "Rewrap Validation", "Verify KMSInvalidMac"]
        self.recorded(app, "Decrypt ok", "Unknown UnknownOperation", *refused)
