# Appended to the recipe. libmongocrypt builds, signs and parses the HTTP messages itself. The
# driver only transports the bytes and stores the encrypted data key.

import socket
import ssl
from pathlib import Path
from unittest import TestCase

import boto3
import bson
from pymongocrypt.errors import MongoCryptError
from pymongocrypt.mongocrypt import MongoCryptOptions
from pymongocrypt.synchronous.explicit_encrypter import ExplicitEncrypter
from pymongocrypt.synchronous.state_machine import MongoCryptCallback


@MongoCryptCallback.register
class Driver:
    key_vault = Path("data-key.bson")
    bson_encode = staticmethod(bson.encode)

    def kms_request(self, request):
        assert request.endpoint == master_key["endpoint"]
        host, port = request.endpoint.split(":")
        tls = ssl.create_default_context(cafile=kms_tls_options["aws"]["tlsCAFile"])
        tcp = socket.create_connection((host, port))
        with tls.wrap_socket(tcp, server_hostname=host) as connection:
            connection.sendall(request.message)
            while request.bytes_needed:
                received = connection.recv(request.bytes_needed)
                assert received
                request.feed(received)

    def insert_data_key(self, document):
        self.key_vault.write_bytes(document)
        return bson.decode(document)["_id"]

    def fetch_keys(self, _filter):
        yield self.key_vault.read_bytes()


def client():
    """Returns a new encrypter, whose data key cache is empty."""
    return ExplicitEncrypter(Driver(), MongoCryptOptions(kms_providers))


data_key = client().create_data_key("aws", master_key)
field = bson.encode({"v": "a card's number"})
encrypted = client().encrypt(field, "AEAD_AES_256_CBC_HMAC_SHA_512-Random", key_id=data_key)
assert b"a card's number" not in encrypted

kms = boto3.client("kms")
key_id = kms.describe_key(KeyId="alias/dev")["KeyMetadata"]["KeyId"]
kms.rotate_key_on_demand(KeyId=key_id)
assert client().decrypt(encrypted) == field

kms.disable_key(KeyId=key_id)
with TestCase().assertRaisesRegex(MongoCryptError, "DisabledException"):
    client().decrypt(encrypted)
