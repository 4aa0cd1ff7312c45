"""Requests to the KMS API that must fail, with the exceptions that AWS's clients know."""

import json
import uuid

from apis import ARN, MODEL, Kms, Refused, Table, flipped, outcome, send, signed
from programs import Gateway, access_key

gateway = Gateway()
kms = Kms(gateway)
key = kms.create()
TARGET = {"X-Amz-Target": "TrentService.DescribeKey"}
BODY = json.dumps({"KeyId": key}).encode()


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
            ("Validation", "TagResource", {}),
            ("Validation", "UntagResource", {}),
            ("LimitExceeded", "UpdateKeyDescription", {"Description": "€" * 8192}),
            ("NotFound", "GetKeyPolicy", {"PolicyName": "other"}),
        ]:
            self.row(expected, kms, operation, KeyId=key, **parameters)
        for expected, parameters in [
            ("UnsupportedOperation", {"MultiRegion": True}),
            ("UnsupportedOperation", {"Origin": "EXTERNAL"}),
            ("UnsupportedOperation", {"KeySpec": "ECC_NIST_P256", "KeyUsage": "KEY_AGREEMENT"}),
            ("Validation", {"KeySpec": "RSA_2048"}),
            ("Validation", {"KeyUsage": "SIGN_VERIFY"}),
        ]:
            self.row(expected, kms.create, **parameters)

    def test_all_of_the_model_is_offered_or_refused_by_name(self):
        empty = {"string": "", "blob": b"", "integer": 0, "boolean": False, "list": []}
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
        self.assertEqual(len(offered), 36, offered)
        refused = {"Recipient", "DryRunModifiers", "CustomKeyStoreId", "XksKeyId", "ResourceOwners"}
        self.assertEqual(parameters, refused)
