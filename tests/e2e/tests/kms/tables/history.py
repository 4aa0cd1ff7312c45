"""Makes every change of both APIs, and lists them in changes.txt for history.rs."""

import os
from pathlib import Path

from apis import IAM, MODEL, Table, Transit, outcome
from external import FOREVER, create, gateway, kms, wrapped

# The operations that change nothing.
USES = "Encrypt Decrypt ReEncrypt Sign Verify GenerateMac VerifyMac GenerateRandom"
SHARED_SECRETS = "Encapsulate Decapsulate"
DATA_KEYS = "GenerateDataKey GenerateDataKeyWithoutPlaintext"
DATA_KEY_PAIRS = "GenerateDataKeyPair GenerateDataKeyPairWithoutPlaintext"
READS = "DescribeKey DescribeCustomKeyStores GetPublicKey GetKeyPolicy GetKeyRotationStatus"


class History(Table):
    def test_every_change(self):
        key, external = {"KeyId": kms.create()}, create()
        alias = {"AliasName": "alias/history"}
        changes = {
            "ImportKeyMaterial": wrapped(external, os.urandom(32)) | FOREVER,
            "DeleteImportedKeyMaterial": {"KeyId": external},
            "UpdateKeyDescription": key | {"Description": "d"},
            "EnableKeyRotation": key,
            "DisableKeyRotation": key,
            "RotateKeyOnDemand": key,
            "CreateAlias": alias | {"TargetKeyId": key["KeyId"]},
            "UpdateAlias": alias | {"TargetKeyId": key["KeyId"]},
            "DeleteAlias": alias,
            "TagResource": key | {"Tags": [{"TagKey": "a", "TagValue": "b"}]},
            "UntagResource": key | {"TagKeys": ["a"]},
            "PutKeyPolicy": key | {"Policy": kms.GetKeyPolicy(**key)["Policy"]},
            "DisableKey": key,
            "ScheduleKeyDeletion": key,
            "CancelKeyDeletion": key,
            "EnableKey": key,
        }
        for name, parameters in changes.items():
            kms(name, **parameters)
        made = {*changes, "CreateKey", "GetParametersForImport"}
        others = " ".join([USES, SHARED_SECRETS, DATA_KEYS, DATA_KEY_PAIRS, READS]).split()
        for name in set(MODEL.operation_names) - made:
            offered = outcome(kms, name) not in ["UnsupportedOperation", "UnknownOperation"]
            if offered and not name.startswith("List"):
                self.assertIn(name, others, "classify this operation")
        kms.open(kms.seal(key["KeyId"]))

        admin, app = Transit(gateway), Transit(gateway)
        name = admin.create()
        admin.rotate_key(name)
        versions = {"min_decryption_version": 2, "min_encryption_version": 2}
        admin(f"keys/{name}/config", deletion_allowed=True, **versions)
        admin(f"keys/{name}/trim", min_available_version=2)
        admin.read_key(name)
        admin.delete_key(name)
        app.open("created-by-use", app.seal("created-by-use"))

        transit = ["CreateKey", "RotateKey", "ConfigureKey", "TrimKey", "DeleteKey"]
        lines = [
            f"{IAM}user/{client.key['principal']} {name}"
            for client, names in [(kms, made), (admin, transit), (app, ["CreateKey"])]
            for name in names
        ]
        Path("changes.txt").write_text("\n".join(lines))
