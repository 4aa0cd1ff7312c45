# Appended to the recipe. A message encrypted under two keys decrypts while either is enabled.

import os
from unittest import TestCase

from aws_encryption_sdk import DiscoveryAwsKmsMasterKeyProvider
from aws_encryption_sdk.exceptions import DecryptKeyError

kms = boto3.client("kms")
second = kms.create_key()["KeyMetadata"]["Arn"]
both = StrictAwsKmsMasterKeyProvider(key_ids=[arn, second])
plaintext = os.urandom(100_000)
message, header = sdk.encrypt(source=plaintext, key_provider=both)
assert len(header.encrypted_data_keys) == 2

kms.rotate_key_on_demand(KeyId=second)
kms.disable_key(KeyId=arn)
for provider in both, DiscoveryAwsKmsMasterKeyProvider():
    assert sdk.decrypt(source=message, key_provider=provider)[0] == plaintext

kms.disable_key(KeyId=second)
with TestCase().assertRaises(DecryptKeyError):
    sdk.decrypt(source=message, key_provider=both)
