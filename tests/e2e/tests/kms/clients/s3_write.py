# Appended to the recipe. Writes 200 objects, and saves their plaintexts in `plain`.

import json
import os
import signal
from base64 import b64decode, b64encode
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

kms, raw = boto3.client("kms"), boto3.client("s3")
key_id = kms.describe_key(KeyId="alias/dev")["KeyMetadata"]["KeyId"]
MARK = b"confidential order"


def busiest_engine():
    """The pid of the engine that made most data keys. Killing an idle one proves nothing."""

    def data_keys(engine):
        files = Path(f".hsm-dev/engine/audit/engine-{engine}").glob("*.log")
        return sum(file.read_bytes().count(b"GenerateDataKey") for file in files)

    engine = max(0, 1, key=data_keys)
    assert data_keys(engine)
    return int(Path(f".hsm-dev/run/engine-{engine}.pid").read_text())


def put(number):
    if number == 70:
        os.kill(busiest_engine(), signal.SIGKILL)
    if number == 130:
        kms.rotate_key_on_demand(KeyId=key_id)
    body = MARK + os.urandom(number * 101)
    Path(f"plain/{number}").write_bytes(body)
    s3.put_object(Bucket="orders", Key=str(number), Body=body)


with ThreadPoolExecutor(4) as writers:
    list(writers.map(put, range(199)))
# However long the rotation took, this one comes after it.
put(199)

data_keys, versions = set(), set()
for number in range(200):
    stored = raw.get_object(Bucket="orders", Key=str(number))
    metadata = stored["Metadata"]
    blob = b64decode(metadata["x-amz-key-v2"])
    key = kms.decrypt(CiphertextBlob=blob, EncryptionContext=json.loads(metadata["x-amz-matdesc"]))
    in_s3 = stored["Body"].read() + json.dumps(metadata).encode() + blob
    for secret in MARK, key["Plaintext"], b64encode(key["Plaintext"]):
        assert secret not in in_s3, number
    data_keys.add(key["Plaintext"])
    versions.add(key["KeyMaterialId"])
assert (len(data_keys), len(versions)) == (200, 2)

# The client's default, with key commitment.
committing = S3EncryptionClient(raw, S3EncryptionClientConfig(config.keyring))
committing.put_object(Bucket="orders", Key="committed", Body=MARK)
assert committing.get_object(Bucket="orders", Key="committed")["Body"].read() == MARK
