"""The condition keys of key policies, in the KMS and the Transit API."""

import json

from apis import ARN, IAM, Kms, Table, Transit, b64
from programs import Gateway

gateway = Gateway()
admin, app, transit = Kms(gateway), Kms(gateway, name="app"), Transit(gateway, name="app")
DENIED, TEXT = "AccessDenied", b64(bytes(32))


def restrict(key, operator, name, value, action="kms:*"):
    """Allows `app` the action only under this condition."""
    common = {"Effect": "Allow", "Resource": "*"}
    statements = [
        common | {"Principal": {"AWS": admin.arn}, "Action": "kms:*"},
        common
        | {"Principal": {"AWS": app.arn}, "Action": action, "Condition": {operator: {name: value}}},
    ]
    text = json.dumps({"Statement": statements})
    admin.PutKeyPolicy(KeyId=key, Policy=text)
    # A management request makes the gateway notice the change at once.
    admin.describe(key)
    return text


class Conditions(Table):
    def test_properties_of_the_key_and_the_caller(self):
        key = admin.create()
        name = admin.name(key)
        for operator, condition, holds, fails in [
            ("StringEquals", "kms:KeySpec", "SYMMETRIC_DEFAULT", "RSA_2048"),
            ("StringEquals", "kms:CustomerMasterKeyUsage", "ENCRYPT_DECRYPT", "SIGN_VERIFY"),
            ("StringEquals", "kms:KeyOrigin", "AWS_KMS", "EXTERNAL"),
            ("StringEquals", "kms:EncryptionAlgorithm", "SYMMETRIC_DEFAULT", "RSAES_OAEP_SHA_1"),
            ("StringEquals", "kms:RequestAlias", f"alias/{name}", "alias/other"),
            ("StringEquals", "aws:RequestedRegion", "us-east-1", "eu-west-1"),
            ("StringEquals", "aws:PrincipalType", "User", "AssumedRole"),
            ("Bool", "kms:MultiRegion", False, True),
            ("Bool", "aws:SecureTransport", "false", "true"),
            ("Null", "aws:MultiFactorAuthPresent", True, False),
            ("DateGreaterThan", "aws:CurrentTime", "2020-01-01T00:00:00Z", "2999-01-01"),
        ]:
            for value, in_kms, in_transit in [(holds, "ok", "ok"), (fails, DENIED, "Forbidden")]:
                with self.subTest(condition):
                    restrict(key, operator, condition, value)
                    self.row(in_kms, app.seal, f"alias/{name}")
                    self.row(in_kms, app.GenerateDataKey, KeyId=f"alias/{name}", NumberOfBytes=1)
                    self.row(in_transit, transit.seal, name)

    def test_secure_transport_is_what_the_proxy_reports(self):
        key = admin.create()
        name = admin.name(key)
        restrict(key, "Bool", "aws:SecureTransport", True)
        for expected, scheme in [("ok", "https"), ("Forbidden", "http")]:
            client = Transit(gateway, transit.key)
            client.client.adapter.session.headers["X-Forwarded-Proto"] = scheme
            self.row(expected, client.seal, name)

    def test_the_alias_in_the_request(self):
        key = admin.create()
        alias, other, blob = f"alias/{admin.name(key)}", f"alias/{admin.name(key)}", admin.seal(key)
        restrict(key, "StringEquals", "kms:RequestAlias", alias)
        for expected, name in [("ok", alias), ("ok", ARN + alias), (DENIED, other), (DENIED, key)]:
            self.row(expected, app.describe, name)
            self.row(expected, app.Decrypt, CiphertextBlob=blob, KeyId=name)
            both = {"SourceKeyId": alias, "DestinationKeyId": alias}
            for side in both:
                self.row(expected, app.ReEncrypt, CiphertextBlob=blob, **both | {side: name})
        self.row(DENIED, app.open, blob)
        self.row("Forbidden", transit.rotate_key, alias.removeprefix("alias/"))

    def test_the_encapsulation_algorithm(self):
        key = admin.create(KeySpec="ML_KEM_512", KeyUsage="ENCAPSULATE_DECAPSULATE")
        request = {"KeyId": key, "EncapsulationAlgorithm": "ML_KEM"}
        for expected, operator in [("ok", "StringEquals"), (DENIED, "StringNotEquals")]:
            restrict(key, operator, "kms:EncapsulationAlgorithm", "ML_KEM")
            self.row(expected, app.Encapsulate, **request)
            self.row(expected, app.Decapsulate, SharedSecretCiphertextBlob=bytes(768), **request)

    def test_signatures_and_macs(self):
        pair = admin.create(KeySpec="RSA_2048", KeyUsage="SIGN_VERIFY")
        name, sign = admin.name(pair), {"KeyId": pair, "Message": bytes(32)}
        pss = sign | {"SigningAlgorithm": "RSASSA_PSS_SHA_256"}
        for condition, value, in_kms, in_transit in [
            (
                "kms:SigningAlgorithm",
                "RSASSA_PSS_SHA_256",
                {"SigningAlgorithm": "RSASSA_PKCS1_V1_5_SHA_256"},
                [{"signature_algorithm": "pkcs1v15"}, {"hash_algorithm": "sha3-256"}],
            ),
            ("kms:MessageType", "RAW", {"MessageType": "DIGEST"}, [{"prehashed": "1"}]),
        ]:
            restrict(pair, "StringEquals", condition, value)
            self.row("ok", app.Verify, Signature=app.Sign(**pss)["Signature"], **pss)
            self.row(DENIED, app.Sign, **pss | in_kms)
            signed = transit(f"sign/{name}", input=TEXT)
            for options in in_transit:
                self.row("Forbidden", transit, f"sign/{name}", input=TEXT, **options)
                self.row("Forbidden", transit, f"verify/{name}", input=TEXT, **signed, **options)
        secret = admin.create(KeySpec="HMAC_256", KeyUsage="GENERATE_VERIFY_MAC")
        name = admin.name(secret)
        for expected, value in [(DENIED, "HMAC_SHA_512"), ("ok", "HMAC_SHA_256")]:
            restrict(secret, "StringEquals", "kms:MacAlgorithm", value)
            mac = {"KeyId": secret, "Message": b"m", "MacAlgorithm": "HMAC_SHA_256"}
            self.row(expected, app.GenerateMac, **mac)
        self.row("ok", transit, f"hmac/{name}", input=TEXT)
        self.row("Forbidden", transit, f"hmac/{name}/sha2-512", input=TEXT)

    def test_parameters_of_other_operations(self):
        def tags(name, value="v"):
            return {"Tags": [{"TagKey": name, "TagValue": value}]}

        window, period = "kms:ScheduleKeyDeletionPendingWindowInDays", "kms:RotationPeriodInDays"
        spec = "KeyPairSpec"
        for condition, operation, allowed, denied in [
            (
                ("NumericGreaterThan", window, 20),
                "ScheduleKeyDeletion",
                {},
                {"PendingWindowInDays": 7},
            ),
            (
                ("NumericLessThan", period, "100"),
                "EnableKeyRotation",
                {"RotationPeriodInDays": 90},
                {},
            ),
            (("StringEquals", "aws:RequestTag/a", "v"), "TagResource", tags("a"), tags("a", "w")),
            (
                ("ForAllValues:StringEquals", "aws:TagKeys", "a"),
                "TagResource",
                tags("a"),
                tags("b"),
            ),
            (
                ("ForAllValues:StringEquals", "aws:TagKeys", "a"),
                "UntagResource",
                {"TagKeys": ["a"]},
                {"TagKeys": ["a", "b"]},
            ),
            (
                ("StringLike", "kms:DataKeyPairSpec", "ECC*"),
                "GenerateDataKeyPair",
                {spec: "ECC_NIST_P256"},
                {spec: "RSA_2048"},
            ),
        ]:
            key = admin.create()
            restrict(key, *condition)
            self.row(DENIED, app, operation, KeyId=key, **denied)
            self.row("ok", app, operation, KeyId=key, **allowed)

        key, other = admin.create(), admin.create()
        name = admin.name(key)
        text = restrict(key, "Null", "kms:BypassPolicyLockoutSafetyCheck", True)
        self.row(
            DENIED, app.PutKeyPolicy, KeyId=key, Policy=text, BypassPolicyLockoutSafetyCheck=True
        )
        self.row("ok", app.PutKeyPolicy, KeyId=key, Policy=text)
        sealed = transit.seal(name)
        restrict(key, "Bool", "kms:ReEncryptOnSameKey", True)
        self.row("ok", transit.rewrap_data, name, sealed)
        for expected, source, to in [("ok", key, key), (DENIED, key, other), (DENIED, other, key)]:
            self.row(
                expected, app.ReEncrypt, CiphertextBlob=admin.seal(source), DestinationKeyId=to
            )
        restrict(key, "NumericGreaterThanEqualsIfExists", period, 90)
        self.row("Forbidden", transit, f"keys/{name}/config", auto_rotate_period="24h")
        transit(f"keys/{name}/config", auto_rotate_period="90d", deletion_allowed=True)
        for expected, days in [("Forbidden", 8), ("ok", 7)]:
            restrict(key, "NumericGreaterThanEqualsIfExists", window, days)
            self.row(expected, transit.delete_key, name)

    def test_statements_for_features_that_are_not_offered_are_accepted(self):
        root = {"Effect": "Allow", "Principal": {"AWS": f"{IAM}root"}, "Resource": "*"}
        grants = {"ForAllValues:StringEquals": {"kms:GrantOperations": ["Decrypt"]}}
        statements = [
            root | {"Action": "kms:PutKeyPolicy"},
            root | {"Action": "kms:SynchronizeMultiRegionKey"},
            root | {"Action": "kms:CreateGrant", "Condition": grants},
        ]
        key = admin.create(Policy=json.dumps({"Statement": statements}))
        self.row("UnsupportedOperation", admin.CreateGrant, KeyId=key)
        self.row(DENIED, admin.seal, key)
