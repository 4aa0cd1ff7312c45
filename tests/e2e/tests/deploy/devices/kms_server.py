"""Serves moto on 127.0.0.1:4599, with two corrections of its KMS by AWS's API reference."""

import logging

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, utils
from moto.kms.responses import KmsResponse
from moto.kms.utils import ECDSAPrivateKey
from moto.server import main

sign = KmsResponse.sign
get_public_key = KmsResponse.get_public_key


def sign_digest(self):
    """moto ignores `MessageType`, and would hash the digest again."""
    assert self._get_param("MessageType") == "DIGEST"
    return sign(self)


def get_public_key_with_arn(self):
    """moto answers with the key's id, and AWS with its ARN."""
    response = get_public_key(self)
    response.result["KeyId"] = self.kms_backend.describe_key(response.result["KeyId"]).arn
    return response


KmsResponse.sign = sign_digest
KmsResponse.get_public_key = get_public_key_with_arn
ECDSAPrivateKey.sign = lambda self, digest, _: self.private_key.sign(
    digest, ec.ECDSA(utils.Prehashed(hashes.SHA256()))
)
logging.getLogger("werkzeug").setLevel(logging.ERROR)
main(["-H", "127.0.0.1", "-p", "4599"])
