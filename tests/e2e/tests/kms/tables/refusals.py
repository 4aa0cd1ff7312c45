"""Requests to the KMS API that must fail, with the exceptions that AWS's clients know."""

import json
import uuid

from botocore.config import Config
from botocore.exceptions import ClientError

from apis import ARN, MODEL, SESSION, Kms, Refused, Table, flipped, outcome, send, signed
from programs import Gateway, access_key

gateway = Gateway()
kms = Kms(gateway)
key = kms.create()
TARGET = {"X-Amz-Target": "TrentService.DescribeKey"}
BODY = json.dumps({"KeyId": key}).encode()
NOT_OFFERED = {"Recipient", "DryRunModifiers", "CustomKeyStoreId", "XksKeyId", "ResourceOwners"}


def sample(shape):
    """A value that the model allows. As a key id, it names no key."""
    values = {"string": "alias/none", "blob": b"x", "list": []}
    return shape.metadata.get("enum", [values.get(shape.type_name)])[0]


def violations(shape):
    rules = shape.metadata
    sizes = [rules["max"] + 1] if "max" in rules else []
    sizes += [rules["min"] - 1] if rules.get("min") else []
    unit = {"string": "a", "blob": b"a", "integer": 1, "list": ["a"]}.get(shape.type_name)
    return [size * unit for size in sizes] + (["OTHER"] if "enum" in rules else [])


def post(body=BODY, by=(), service="kms", fields=TARGET, then=(), sent=None, **options):
    """`then` and `sent` change the header and the body of the request after it is signed."""
    url = f"{gateway.url}/"
    fields = signed(kms.key | dict(by), url, body, service, fields, **options) | dict(then)
    headers = {name: value for name, value in fields.items() if value}
    status, text = send(url, "POST", sent or body, headers)
    if status != 200:
        assert status == 400, text
        raise Refused(json.loads(text)["__type"], json.loads(text)["message"])


class Refusals(Table):
    def test_signatures(self):
        for expected, options in [
            ("ok", {"region": "eu-north-1", "skew": 200}),
            ("ok", {"fields": TARGET | {"X-Amz-Other": "a   b"}}),
            ("IncompleteSignature", {"fields": {}, "then": TARGET}),
            ("IncompleteSignature", {"then": {"X-Amz-Other": "1"}}),
            ("IncompleteSignature", {"then": {"X-Amz-Date": None}}),
            ("IncompleteSignature", {"then": {"Authorization": "Bearer x"}}),
            ("MissingAuthenticationToken", {"then": {"Authorization": None}}),
            ("InvalidSignature", {"then": {"X-Amz-Target": "TrentService.ScheduleKeyDeletion"}}),
            ("InvalidSignature", {"then": {"Host": "other"}}),
            ("InvalidSignature", {"sent": BODY + b" "}),
            ("InvalidSignature", {"fields": TARGET | {"X-Amz-Content-SHA256": "UNSIGNED-PAYLOAD"}}),
            ("InvalidSignature", {"service": "s3"}),
            ("InvalidSignature", {"by": {"secret": "0" * 64}}),
            ("UnrecognizedClient", {"by": {"id": "A" * 20}}),
            ("UnrecognizedClient", {"by": access_key("xks")}),
            ("UnrecognizedClient", {"by": access_key("transit")}),
            ("UnrecognizedClient", {"fields": TARGET | {"X-Amz-Security-Token": "t"}}),
            ("UnknownOperation", {"fields": {"X-Amz-Target": "TrentService.Nothing"}}),
            ("UnknownOperation", {"fields": {}}),
            ("Serialization", {"body": b"{"}),
            ("Validation", {"body": b'{"KeyId": 1}'}),
            ("Validation", {"body": BODY.ljust(256 * 1024 + 1)}),
            ("UnsupportedOperation", {"body": b'{"New": 1}'}),
        ]:
            self.row(expected, post, **options)

    def test_a_clock_that_is_off_by_ten_minutes(self):
        for skew, message in [(-600, "Signature expired"), (600, "Signature not yet current")]:
            pattern = f"InvalidSignatureException.*{message}"
            self.assertRaisesRegex(Refused, pattern, post, skew=skew)

    def test_another_context(self):
        blob = kms.seal(key, ab="c", z="ü")
        self.assertEqual(kms.open(blob, z="ü", ab="c"), b"text")
        for pairs in [{}, {"ab": "d"}, {"a": "bc"}, {"AB": "c"}, {"ab": "c", "": ""}]:
            self.row("InvalidCiphertext", kms.open, blob, z="ü", **pairs)
        self.row("InvalidCiphertext", kms.open, blob)
        self.row("InvalidCiphertext", kms.ReEncrypt, CiphertextBlob=blob, DestinationKeyId=key)

    def test_another_key(self):
        blob, other = {"CiphertextBlob": kms.seal(key)}, kms.create()
        for expected, key_id in [("ok", key), ("IncorrectKey", other)]:
            alias = f"alias/{kms.name(key_id)}"
            for name in [key_id, f"{ARN}key/{key_id}", alias, ARN + alias]:
                self.row(expected, kms.Decrypt, KeyId=name, **blob)
                self.row(expected, kms.ReEncrypt, SourceKeyId=name, DestinationKeyId=key, **blob)
        blob = blob["CiphertextBlob"]
        self.row("InvalidCiphertext", kms.open, blob[:1] + uuid.UUID(other).bytes + blob[17:])

    def test_each_flipped_bit_and_truncation(self):
        blob = kms.seal(key, b"x")
        for bit in range(8 * len(blob)):
            # Bytes 1 to 16 are the key id. AWS reports AccessDenied for an unknown key.
            expected = "AccessDenied" if 1 <= bit // 8 <= 16 else "InvalidCiphertext"
            self.row(expected, kms.open, flipped(blob, bit))
        for length in range(1, len(blob)):
            self.row("InvalidCiphertext", kms.open, blob[:length])

    def test_parameters(self):
        text, elsewhere = {"Plaintext": b"x"}, ARN.replace("east", "west")
        for name in [str(uuid.uuid4()), "alias/none", "health", f"{elsewhere}key/{key}"]:
            self.row("NotFound", kms.seal, name)
        for name in ["alias/", "alias/\0\n", "alias/" + "ü" * 900]:
            self.row("NotFound", kms.seal, name)
        for expected, operation, parameters in [
            ("Validation", "Encrypt", {"Plaintext": b""}),
            ("Validation", "Encrypt", {"Plaintext": bytes(4097)}),
            ("Validation", "Encrypt", text | {"EncryptionContext": {"a": "b" * 8192}}),
            ("ok", "Encrypt", {"Plaintext": bytes(4096), "EncryptionContext": {"a": "\1" * 8187}}),
            ("ok", "Encrypt", text | {"GrantTokens": []}),
            ("InvalidGrantToken", "Encrypt", text | {"GrantTokens": ["t"]}),
            ("InvalidKeyUsage", "Encrypt", text | {"EncryptionAlgorithm": "RSAES_OAEP_SHA_1"}),
            ("InvalidKeyUsage", "Sign", {"Message": b"x", "SigningAlgorithm": "ECDSA_SHA_256"}),
            ("InvalidKeyUsage", "GenerateMac", {"Message": b"x", "MacAlgorithm": "HMAC_SHA_256"}),
            ("UnsupportedOperation", "GetPublicKey", {}),
            ("Validation", "GenerateDataKey", {}),
            ("Validation", "GenerateDataKey", {"NumberOfBytes": 1025}),
            ("Validation", "GenerateDataKey", {"NumberOfBytes": 32, "KeySpec": "AES_256"}),
            ("Validation", "ScheduleKeyDeletion", {"PendingWindowInDays": 6}),
            ("Validation", "ScheduleKeyDeletion", {"PendingWindowInDays": 31}),
            ("Validation", "EnableKeyRotation", {"RotationPeriodInDays": 89}),
            ("Validation", "ListAliases", {"Limit": 0}),
            ("InvalidMarker", "ListAliases", {"Marker": "nonsense"}),
            ("InvalidMarker", "ListResourceTags", {"Marker": "nonsense"}),
            ("Tag", "TagResource", {"Tags": [{"TagKey": "aws:x", "TagValue": ""}]}),
            ("Tag", "TagResource", {"Tags": [{"TagKey": "a", "TagValue": ""}] * 2}),
            (
                "Tag",
                "TagResource",
                {"Tags": [{"TagKey": f"{n}", "TagValue": ""} for n in range(51)]},
            ),
            ("Validation", "TagResource", {"Tags": [{"TagKey": "a" * 129, "TagValue": ""}]}),
            ("Validation", "TagResource", {"Tags": [{"TagKey": "a", "TagValue": "a" * 257}]}),
            ("Validation", "UntagResource", {"TagKeys": [""]}),
            ("Validation", "TagResource", {}),
            ("Validation", "UntagResource", {}),
            ("LimitExceeded", "UpdateKeyDescription", {"Description": "€" * 8192}),
            ("NotFound", "GetKeyPolicy", {"PolicyName": "other"}),
        ]:
            self.row(expected, kms, operation, KeyId=key, **parameters)
        for expected, parameters in [
            ("UnsupportedOperation", {"MultiRegion": True}),
            ("UnsupportedOperation", {"Origin": "AWS_CLOUDHSM"}),
            ("UnsupportedOperation", {"KeySpec": "ECC_NIST_P256", "KeyUsage": "KEY_AGREEMENT"}),
            ("Validation", {"KeySpec": "RSA_2048"}),
            ("Validation", {"KeyUsage": "SIGN_VERIFY"}),
        ]:
            self.row(expected, kms.create, **parameters)
        self.row("InvalidArn", kms.DisableKey, KeyId=f"alias/{kms.name(key)}")
        self.row("CustomKeyStoreNotFound", kms.DescribeCustomKeyStores, CustomKeyStoreName="a")

    def test_each_constraint_of_the_model(self):
        """A violation is reported before the key is looked up, and no listed value is one."""
        checked = 0
        for name in MODEL.operation_names:
            if outcome(kms, name) == "UnsupportedOperation":
                continue
            shape = MODEL.operation_model(name).input_shape
            valid = {member: sample(shape.members[member]) for member in shape.required_members}
            if "CiphertextBlob" in shape.members:
                valid["CiphertextBlob"] = b"x"
            for member, rules in shape.members.items():
                if member in NOT_OFFERED:
                    continue
                for value in violations(rules):
                    pattern = f"ValidationException.*{member} must be"
                    with self.subTest(f"{name} {member} {value!r:.20}"):
                        self.assertRaisesRegex(
                            Refused, pattern, kms, name, **valid | {member: value}
                        )
                    checked += 1
                for value in rules.metadata.get("enum", []):
                    # The unknown key or the invalid policy keeps these requests without effect.
                    request = valid | {member: value}
                    request |= {"Policy": "{"} if name == "CreateKey" else {}
                    with self.assertRaises(Refused) as refusal:
                        kms(name, **request)
                    self.assertNotIn("must be one of", refusal.exception.args[1])
            for member in shape.required_members:
                rest = {other: value for other, value in valid.items() if other != member}
                self.assertRaisesRegex(Refused, f"{member} is missing", kms, name, **rest)
        self.assertGreater(checked, 150)

    def test_sts_reports_the_caller_and_offers_nothing_else(self):
        def sts(key):
            return SESSION.create_client(
                "sts",
                "us-east-1",
                endpoint_url=gateway.url,
                aws_access_key_id=key["id"],
                aws_secret_access_key=key["secret"],
                config=Config(retries={"total_max_attempts": 1}),
            )

        weak = Kms(gateway, actions="Decrypt", keys="own")
        identity = sts(weak.key).get_caller_identity()
        self.assertEqual((identity["Arn"], identity["Account"]), (weak.arn, "0" * 12))
        self.assertNotEqual(identity["UserId"], sts(kms.key).get_caller_identity()["UserId"])
        for code, operation in [
            ("InvalidAction", sts(weak.key).get_session_token),
            ("SignatureDoesNotMatch", sts(weak.key | {"secret": "x"}).get_caller_identity),
            ("InvalidClientTokenId", sts(access_key("xks")).get_caller_identity),
        ]:
            self.assertRaisesRegex(ClientError, code, operation)

    def test_all_of_the_model_is_offered_or_refused_by_name(self):
        empty = {"string": "", "blob": b"", "integer": 0, "boolean": False, "list": []}
        empty["timestamp"] = 0
        offered, parameters = [], set()
        for name in MODEL.operation_names:
            result = outcome(kms, name)
            if result == "UnsupportedOperation":
                self.assertRaisesRegex(Refused, f"{name} is not offered", kms, name)
                continue
            self.assertIn(result, ["ok", "Validation"], name)
            offered.append(name)
            for parameter, shape in MODEL.operation_model(name).input_shape.members.items():
                try:
                    kms(name, **{parameter: empty.get(shape.type_name, {})})
                except Refused as refusal:
                    if f"The parameter {parameter} is not offered" in refusal.args[1]:
                        parameters.add(parameter)
        self.assertEqual(len(offered), 44, offered)
        self.assertEqual(parameters, NOT_OFFERED)
