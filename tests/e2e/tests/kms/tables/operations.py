"""Each operation on a key: in each state of the key, and with and without its action."""

from apis import MODEL, Kms, Table
from programs import Gateway, hsm, unique

gateway = Gateway()
kms = Kms(gateway)

# Expected outcomes for a key that is enabled, disabled and pending deletion.
USE = ["ok", "Disabled", "KMSInvalidState"]
CHANGE = ["ok", "ok", "KMSInvalidState"]
ALWAYS = ["ok", "ok", "ok"]


def requests():
    """New keys, and valid requests for them that leave their states as they are."""
    key, other = kms.create(), kms.create()
    pair = kms.create(KeySpec="ECC_NIST_P256", KeyUsage="SIGN_VERIFY")
    secret = kms.create(KeySpec="HMAC_256", KeyUsage="GENERATE_VERIFY_MAC")
    by_id, blob = {"KeyId": key}, {"CiphertextBlob": kms.seal(key)}
    sign = {"KeyId": pair, "Message": b"m", "SigningAlgorithm": "ECDSA_SHA_256"}
    mac = {"KeyId": secret, "Message": b"m", "MacAlgorithm": "HMAC_SHA_256"}
    kem = kms.create(KeySpec="ML_KEM_512", KeyUsage="ENCAPSULATE_DECAPSULATE")
    encapsulate = {"KeyId": kem, "EncapsulationAlgorithm": "ML_KEM"}
    return [key, pair, secret, kem], [
        (USE, "Encrypt", by_id | {"Plaintext": b"p"}),
        (USE, "Decrypt", blob),
        (USE, "ReEncryptFrom", blob | {"DestinationKeyId": other}),
        (USE, "ReEncryptTo", {"CiphertextBlob": kms.seal(other), "DestinationKeyId": key}),
        (USE, "GenerateDataKey", by_id | {"KeySpec": "AES_256"}),
        (USE, "GenerateDataKeyWithoutPlaintext", by_id | {"KeySpec": "AES_256"}),
        (USE, "GenerateDataKeyPair", by_id | {"KeyPairSpec": "ECC_NIST_P256"}),
        (USE, "GenerateDataKeyPairWithoutPlaintext", by_id | {"KeyPairSpec": "ECC_NIST_P256"}),
        (USE, "Sign", sign),
        (USE, "Verify", sign | {"Signature": kms.Sign(**sign)["Signature"]}),
        (USE, "GetPublicKey", {"KeyId": pair}),
        (USE, "GenerateMac", mac),
        (USE, "VerifyMac", mac | {"Mac": kms.GenerateMac(**mac)["Mac"]}),
        (USE, "Encapsulate", encapsulate),
        (USE, "Decapsulate", encapsulate | {"SharedSecretCiphertextBlob": bytes(768)}),
        (USE, "EnableKeyRotation", by_id),
        (USE, "DisableKeyRotation", by_id),
        (USE, "RotateKeyOnDemand", by_id),
        (CHANGE, "UpdateKeyDescription", by_id | {"Description": "d"}),
        (CHANGE, "TagResource", by_id | {"Tags": [{"TagKey": "a", "TagValue": "b"}]}),
        (CHANGE, "UntagResource", by_id | {"TagKeys": ["a"]}),
        (CHANGE, "CreateAlias", {"AliasName": f"alias/{unique()}", "TargetKeyId": key}),
        (CHANGE, "UpdateAlias", {"AliasName": f"alias/{kms.name(other)}", "TargetKeyId": key}),
        (ALWAYS, "DeleteAlias", {"AliasName": f"alias/{kms.name(key)}"}),
        (ALWAYS, "PutKeyPolicy", by_id | {"Policy": kms.GetKeyPolicy(**by_id)["Policy"]}),
        (ALWAYS, "GetKeyPolicy", by_id),
        (ALWAYS, "ListKeyPolicies", by_id),
        (ALWAYS, "DescribeKey", by_id),
        (ALWAYS, "GetKeyRotationStatus", by_id),
        (ALWAYS, "ListKeyRotations", by_id),
        (ALWAYS, "ListResourceTags", by_id),
        (ALWAYS, "ListGrants", by_id),
    ]


def operation(action):
    return "ReEncrypt" if action.startswith("ReEncrypt") else action


STATES = dict(Enabled="EnableKey", Disabled="DisableKey", PendingDeletion="ScheduleKeyDeletion")


class Operations(Table):
    def test_in_each_state(self):
        for column, change in enumerate(STATES.values()):
            keys, rows = requests()
            for key in keys:
                kms(change, KeyId=key)
            for outcomes, action, parameters in rows:
                name, expected = operation(action), outcomes[column]
                self.row(expected, kms, name, **parameters)
                if "DryRun" in MODEL.operation_model(name).input_shape.members:
                    dry = "DryRunOperation" if expected == "ok" else expected
                    self.row(dry, kms, name, DryRun=True, **parameters)

    def test_changes_of_the_state(self):
        for change, results in [
            ("EnableKey", ["Enabled", "Enabled", None]),
            ("DisableKey", ["Disabled", "Disabled", None]),
            ("ScheduleKeyDeletion", ["PendingDeletion", "PendingDeletion", None]),
            ("CancelKeyDeletion", [None, None, "Disabled"]),
        ]:
            for before, after in zip(STATES, results):
                key = kms.create()
                kms(STATES[before], KeyId=key)
                self.row("ok" if after else "KMSInvalidState", kms, change, KeyId=key)
                now, state = kms.describe(key), after or before
                self.assertEqual(
                    (now["KeyState"], now["Enabled"], "DeletionDate" in now),
                    (state, state == "Enabled", state == "PendingDeletion"),
                )

    def test_a_state_changed_outside_the_gateway(self):
        for dry in [False, True]:
            key = kms.create()
            blob = kms.seal(key)
            hsm(f"key disable --wait kms/{key}")
            self.row("Disabled", kms.Decrypt, CiphertextBlob=blob, DryRun=dry)
            hsm(f"key enable --wait kms/{key}")
            self.row("ok", kms.open, blob)

    def test_each_needs_its_action_and_its_key(self):
        (key, *_), rows = requests()
        rows = {action: parameters for _, action, parameters in rows}
        rows |= {action: {"KeyId": key} for action in [*STATES.values(), "CancelKeyDeletion"]}
        outsider = Kms(gateway, keys="own,alias/other*")
        for action, parameters in rows.items():
            self.row("AccessDenied", outsider, operation(action), **parameters)
        rows |= {"CreateKey": {}, "ListKeys": {}, "ListAliases": {}}
        rows |= {"ListRetirableGrants": {}, "DescribeCustomKeyStores": {}}
        rows |= {"GenerateRandom": {"NumberOfBytes": 1}}
        for action, parameters in rows.items():
            without = Kms(gateway, actions=",".join(set(rows) - {action}))
            self.row("AccessDenied", without, operation(action), **parameters)
