"""Clients of the three APIs. botocore signs and parses, and retries are off."""

import base64
import contextlib
import http.client
import json
import re
import time
import unittest
from urllib.parse import urlsplit

import botocore.session
import hvac
from botocore import xform_name
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

from programs import TIMEOUT, access_key, unique

SESSION = botocore.session.get_session()
MODEL = SESSION.get_service_model("kms")
ARN = "arn:aws:kms:us-east-1:000000000000:"
IAM = "arn:aws:iam::000000000000:"

METADATA = {
    "awsPrincipalArn": "arn:aws:iam::123456789012:user/ann",
    "kmsKeyArn": "arn:aws:kms:eu-west-1:123456789012:key/0",
    "kmsOperation": "Encrypt",
    "kmsRequestId": "a request",
}


def b64(data):
    return base64.b64encode(data).decode()


def raw(text):
    return base64.b64decode(text, validate=True)


def flipped(data, bit=0):
    return (int.from_bytes(data, "little") ^ 1 << bit).to_bytes(len(data), "little")


def connect(url):
    return http.client.HTTPConnection(urlsplit(url).netloc, timeout=TIMEOUT)


def send(url, method="GET", body=None, headers=()):
    """Returns the status and the body."""
    with contextlib.closing(connect(url)) as connection:
        connection.request(method, "/" + url.split("/", 3)[3], body, dict(headers))
        response = connection.getresponse()
        return response.status, response.read().decode()


def signed(key, url, body, service, headers=(), skew=0, region="us-east-1"):
    """Signed headers for a POST from a client whose clock is off by `skew` seconds."""
    request = AWSRequest("POST", url, dict(headers), body)
    signer = SigV4Auth(Credentials(key["id"], key["secret"]), service, region)
    request.context["timestamp"] = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(time.time() + skew))
    signer._modify_request_before_signing(request)
    text = signer.string_to_sign(request, signer.canonical_request(request))
    signer._inject_signature_to_request(request, signer.signature(text, request))
    return dict(request.headers)


class Refused(Exception):
    """An error response. Its arguments are the error's name and message."""


def outcome(operation, *arguments, **parameters):
    """The name of the error without `Exception`, or `ok`."""
    try:
        operation(*arguments, **parameters)
    except Refused as refusal:
        return refusal.args[0].removesuffix("Exception")
    except hvac.exceptions.VaultError as refusal:
        return type(refusal).__name__
    return "ok"


class Table(unittest.TestCase):
    maxDiff = None

    def row(self, expected, operation, /, *arguments, **parameters):
        """Checks one row of a table as a subtest, so that a failure does not stop the rest."""
        with self.subTest(repr((arguments, parameters))[:400]):
            if expected == "ok":
                operation(*arguments, **parameters)
            else:
                self.assertEqual(outcome(operation, *arguments, **parameters), expected)


def check_shape(shape, value):
    """botocore would drop unknown fields, and checks no bounds of replies."""
    if shape.name == "CustomerMasterKeySpec":
        # The deprecated field has the value of KeySpec, but its list lacks the newer ones.
        shape = MODEL.shape_for("KeySpec")
    kind, rules = shape.type_name, shape.metadata
    if kind == "structure":
        for name, member in value.items():
            check_shape(shape.members[name], member)
    elif kind == "list":
        for item in value:
            check_shape(shape.member, item)
    else:
        types = {"string": str, "blob": str, "boolean": bool, "integer": int, "timestamp": float}
        assert type(value) is types[kind], (shape, value)
        size = len(raw(value)) if kind == "blob" else len(value) if kind == "string" else value
        assert rules.get("min", size) <= size <= rules.get("max", size), (shape, value)
        assert re.search(rules.get("pattern", ""), str(value)), (shape, value)
        assert value in rules.get("enum", [value]), (shape, value)


def check_reply(http_response, model, **_):
    assert http_response.headers["x-amzn-RequestId"] and http_response.headers["Date"]
    reply = json.loads(http_response.content)
    if http_response.status_code == 200 and (reply or model.output_shape):
        check_shape(model.output_shape, reply)


class Kms:
    """Exposes each operation as a method, and checks each reply against AWS's model."""

    def __init__(self, gateway, key=None, **permissions):
        self.key = key or access_key(**permissions)
        self.arn = f"{IAM}user/{self.key['principal']}"
        self.client = SESSION.create_client(
            "kms",
            "us-east-1",
            endpoint_url=gateway.url,
            aws_access_key_id=self.key["id"],
            aws_secret_access_key=self.key["secret"],
            config=Config(retries={"total_max_attempts": 1}, parameter_validation=False),
        )
        self.client.meta.events.register("after-call", check_reply)

    def __call__(self, operation, **parameters):
        try:
            return getattr(self.client, xform_name(operation))(**parameters)
        except ClientError as error:
            details = error.response["Error"]
            raise Refused(details["Code"], details["Message"]) from None

    def __getattr__(self, operation):
        return lambda **parameters: self(operation, **parameters)

    def create(self, **parameters):
        return self.CreateKey(**parameters)["KeyMetadata"]["KeyId"]

    def describe(self, key):
        return self.DescribeKey(KeyId=key)["KeyMetadata"]

    def name(self, key, prefix=""):
        """Gives a key an alias, and returns that without `alias/`."""
        name = prefix + unique()
        self.CreateAlias(AliasName=f"alias/{name}", TargetKeyId=key)
        return name

    def seal(self, key, plaintext=b"text", **context):
        reply = self.Encrypt(KeyId=key, Plaintext=plaintext, EncryptionContext=context)
        return reply["CiphertextBlob"]

    def open(self, blob, **context):
        return self.Decrypt(CiphertextBlob=blob, EncryptionContext=context)["Plaintext"]


class Xks:
    """Sends requests as AWS KMS does. Error names are prefixed with the HTTP status."""

    def __init__(self, gateway, key=None, prefix="", **permissions):
        self.key = key or access_key("xks", **permissions)
        self.root = f"{gateway.url}{prefix}/kms/xks/v1/"

    def post(self, path, body, service="kms-xks-proxy", **options):
        url, fields = self.root + path, {"Content-Type": "application/json"}
        headers = signed(self.key, url, body, service, fields, **options)
        status, text = send(url, "POST", body, headers)
        reply = json.loads(text)
        if status != 200:
            assert re.fullmatch("[ -~]{1,511}", reply["errorMessage"]), reply
            raise Refused(f"{status} {reply['errorName']}", reply["errorMessage"])
        return reply

    def __call__(self, path, **fields):
        fields = {"requestMetadata": METADATA} | fields
        fields = {name: value for name, value in fields.items() if value is not None}
        return self.post(path, json.dumps(fields, default=b64).encode())

    def seal(self, key, plaintext=b"text", **fields):
        fields = {"encryptionAlgorithm": "AES_GCM", "plaintext": plaintext} | fields
        return self(f"keys/{key}/encrypt", **fields)

    def open(self, key, sealed, **fields):
        fields = {"encryptionAlgorithm": "AES_GCM"} | sealed | fields
        return raw(self(f"keys/{key}/decrypt", **fields)["plaintext"])


class Transit:
    """Exposes hvac's methods, which here return only the `data` of a reply."""

    def __init__(self, gateway, key=None, **permissions):
        self.key = key or access_key("transit", **permissions)
        self.client = hvac.Client(gateway.url, self.key["secret"], timeout=TIMEOUT)

    def __call__(self, path, **fields):
        return self.data(self.client.adapter.post(f"/v1/transit/{path}", json=fields))

    def __getattr__(self, name):
        method = getattr(self.client.secrets.transit, name)
        return lambda *arguments, **parameters: self.data(method(*arguments, **parameters))

    @staticmethod
    def data(reply):
        return reply["data"] if isinstance(reply, dict) else None

    def create(self, key_type=None, **parameters):
        name = unique()
        self.create_key(name, key_type=key_type, **parameters)
        return name

    def seal(self, name, plaintext=b"text", **parameters):
        return self.encrypt_data(name, b64(plaintext), **parameters)["ciphertext"]

    def open(self, name, ciphertext, **parameters):
        return raw(self.decrypt_data(name, ciphertext, **parameters)["plaintext"])
