"""Each key spec and algorithm of the KMS API, checked by the package `cryptography`."""

import hashlib
import hmac
import os
import uuid

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import load_der_private_key, load_der_public_key

from apis import ARN, MODEL, Kms, Table, Transit, b64, flipped, raw
from programs import Gateway, hsm, imported_key

gateway = Gateway()
kms = Kms(gateway)

RSA = {"RSA_2048": 2048, "RSA_3072": 3072, "RSA_4096": 4096}
PAIRS = RSA | {
    "ECC_NIST_P256": "secp256r1",
    "ECC_NIST_P384": "secp384r1",
    "ECC_NIST_P521": "secp521r1",
    "ECC_SECG_P256K1": "secp256k1",
    "ECC_NIST_EDWARDS25519": "Ed25519PublicKey",
}
SIGNERS = PAIRS | {f"ML_DSA_{level}": f"MLDSA{level}PublicKey" for level in (44, 65, 87)}
MACS = {f"HMAC_{bits}": bits for bits in (224, 256, 384, 512)}
KEMS = {"ML_KEM_512": 768, "ML_KEM_768": 1088, "ML_KEM_1024": 1568}


def key_kind(public):
    if hasattr(public, "curve"):
        return public.curve.name
    return getattr(public, "key_size", type(public).__name__)


def hash_of(algorithm):
    return getattr(hashes, "SHA" + algorithm.rsplit("_", 1)[1])()


def scheme(algorithm):
    """The extra arguments of `verify`."""
    function = hash_of(algorithm)
    return {
        "RSASSA_PKCS1_V1_5": [padding.PKCS1v15(), function],
        "RSASSA_PSS": [padding.PSS(padding.MGF1(function), function.digest_size), function],
        "ECDSA": [ec.ECDSA(function)],
    }.get(algorithm.split("_SHA")[0], [])


def adopted(secret, form):
    return hsm(f"kms key adopt {imported_key(secret, form)}")["key_id"]


class Algorithms(Table):
    def test_signatures(self):
        for spec, expected in SIGNERS.items():
            reply = kms.GetPublicKey(KeyId=kms.create(KeySpec=spec, KeyUsage="SIGN_VERIFY"))
            public = load_der_public_key(reply["PublicKey"])
            self.assertEqual((reply["KeySpec"], key_kind(public)), (spec, expected))
            self.assertEqual(len(reply["SigningAlgorithms"]), 6 if spec in RSA else 1)
            self.row("InvalidKeyUsage", kms.seal, reply["KeyId"])
            self.row("UnsupportedOperation", kms.RotateKeyOnDemand, KeyId=reply["KeyId"])
            for algorithm in reply["SigningAlgorithms"]:
                self.check_signatures(reply["KeyId"], algorithm, public)

    def check_signatures(self, key, algorithm, public):
        message = os.urandom(4096)
        whole = {"KeyId": key, "SigningAlgorithm": algorithm, "Message": message}
        digest = hashlib.new(hash_of(algorithm).name, message).digest()
        hashed = whole | {"MessageType": "DIGEST", "Message": digest}
        self.row("Validation", kms.Sign, MessageType="DIGEST", **whole)
        for request in [whole, hashed] if scheme(algorithm) else [whole]:
            signature = kms.Sign(**request)["Signature"]
            public.verify(signature, message, *scheme(algorithm))
            self.assertTrue(kms.Verify(Signature=signature, **request)["SignatureValid"])
            for wrong in [flipped(signature, 100), b"short"]:
                self.row("KMSInvalidSignature", kms.Verify, Signature=wrong, **request)

    def test_external_mu(self):
        message = os.urandom(100_000)
        for spec in ["ML_DSA_44", "ML_DSA_65", "ML_DSA_87"]:
            key = kms.create(KeySpec=spec, KeyUsage="SIGN_VERIFY")
            public = load_der_public_key(kms.GetPublicKey(KeyId=key)["PublicKey"])
            key_hash = hashlib.shake_256(public.public_bytes_raw()).digest(64)
            mu = hashlib.shake_256(key_hash + bytes(2) + message).digest(64)
            request = {"KeyId": key, "SigningAlgorithm": "ML_DSA_SHAKE_256"}
            request["MessageType"] = "EXTERNAL_MU"
            signature = kms.Sign(Message=mu, **request)["Signature"]
            public.verify(signature, message)
            signed = request | {"Signature": signature}
            self.assertTrue(kms.Verify(Message=mu, **signed)["SignatureValid"])
            self.row("KMSInvalidSignature", kms.Verify, Message=key_hash, **signed)
            self.row("Validation", kms.Sign, Message=mu[1:], **request)
        other = kms.create(KeySpec="ECC_NIST_P521", KeyUsage="SIGN_VERIFY")
        request |= {"KeyId": other, "SigningAlgorithm": "ECDSA_SHA_512"}
        self.row("Validation", kms.Sign, Message=mu, **request)

    def test_encapsulation(self):
        for spec, length in KEMS.items():
            key = kms.create(KeySpec=spec, KeyUsage="ENCAPSULATE_DECAPSULATE")
            reply = kms.GetPublicKey(KeyId=key)
            self.assertEqual(reply["EncapsulationAlgorithms"], ["ML_KEM"])
            self.assertEqual(kms.describe(key)["EncapsulationAlgorithms"], ["ML_KEM"])
            request = {"KeyId": key, "EncapsulationAlgorithm": "ML_KEM"}
            sent = kms.Encapsulate(**request)
            secret, blob = sent["SharedSecret"], sent["SharedSecretCiphertextBlob"]
            self.assertEqual((sent["KeyId"], len(blob)), (f"{ARN}key/{key}", length))

            def decapsulate(blob, request=request):
                return kms.Decapsulate(SharedSecretCiphertextBlob=blob, **request)["SharedSecret"]

            self.assertEqual(decapsulate(blob), secret)
            self.assertNotEqual(decapsulate(flipped(blob, 100)), secret)
            self.row("InvalidCiphertext", decapsulate, blob[1:])
            self.row("InvalidKeyUsage", kms.seal, key)
            # The package lacks ML-KEM-512.
            if spec != "ML_KEM_512":
                secret, blob = load_der_public_key(reply["PublicKey"]).encapsulate()
                self.assertEqual(decapsulate(blob), secret)
        self.row("InvalidKeyUsage", kms.Encapsulate, **request | {"KeyId": kms.create()})

    def test_encryption_with_rsa(self):
        symmetric = kms.create()
        for spec, bits in RSA.items():
            key = kms.create(KeySpec=spec, KeyUsage="ENCRYPT_DECRYPT")
            public = load_der_public_key(kms.GetPublicKey(KeyId=key)["PublicKey"])
            self.row("InvalidKeyUsage", kms.GenerateDataKey, KeyId=key, KeySpec="AES_256")
            for algorithm in ["RSAES_OAEP_SHA_1", "RSAES_OAEP_SHA_256"]:
                options = {"KeyId": key, "EncryptionAlgorithm": algorithm}
                function = hash_of(algorithm)
                text = os.urandom(bits // 8 - 2 * function.digest_size - 2)
                theirs = public.encrypt(text, padding.OAEP(padding.MGF1(function), function, None))
                for blob in [theirs, kms.Encrypt(Plaintext=text, **options)["CiphertextBlob"]]:
                    self.assertEqual(kms.Decrypt(CiphertextBlob=blob, **options)["Plaintext"], text)
                for blob in [flipped(theirs, 100), theirs[1:]]:
                    self.row("InvalidCiphertext", kms.Decrypt, CiphertextBlob=blob, **options)
                for more in [{"Plaintext": text + b"x"}, {"EncryptionContext": {"a": "b"}}]:
                    self.row("Validation", kms.Encrypt, **options | {"Plaintext": text} | more)
                source = {f"Source{name}": value for name, value in options.items()}
                moved = kms.ReEncrypt(CiphertextBlob=theirs, DestinationKeyId=symmetric, **source)
                self.assertEqual(kms.open(moved["CiphertextBlob"]), text)
            self.assertEqual(Transit(gateway).open(kms.name(key), f"vault:v1:{b64(theirs)}"), text)

    def test_macs(self):
        for spec, bits in MACS.items():
            secret, options = os.urandom(bits // 8), {"MacAlgorithm": f"HMAC_SHA_{bits}"}
            known = options | {"KeyId": adopted(secret, "generic-secret"), "Message": b"m"}
            other = hmac.digest(secret, b"m", f"sha{bits}")
            self.assertEqual(kms.GenerateMac(**known)["Mac"], other)
            generated = known | {"KeyId": kms.create(KeySpec=spec, KeyUsage="GENERATE_VERIFY_MAC")}
            mac = kms.GenerateMac(**generated)["Mac"]
            self.assertTrue(kms.VerifyMac(Mac=mac, **generated)["MacValid"])
            for wrong in [other, mac[:16]]:
                self.row("KMSInvalidMac", kms.VerifyMac, Mac=wrong, **generated)

    def test_other_specs_are_refused(self):
        key, offered = kms.create(), {*SIGNERS, *MACS, *KEMS, "SYMMETRIC_DEFAULT"}
        for spec in set(MODEL.shape_for("KeySpec").enum) - offered:
            self.row("UnsupportedOperation", kms.create, KeySpec=spec, KeyUsage="SIGN_VERIFY")
        for spec in set(MODEL.shape_for("DataKeyPairSpec").enum) - set(PAIRS):
            self.row("UnsupportedOperation", kms.GenerateDataKeyPair, KeyId=key, KeyPairSpec=spec)

    def test_data_keys(self):
        key = kms.create()
        common = {"KeyId": f"alias/{kms.name(key)}", "EncryptionContext": {"a": "b"}}
        sizes = {length: {"NumberOfBytes": length} for length in (1, 1024)}
        sizes |= {length: {"KeySpec": f"AES_{8 * length}"} for length in (16, 32)}
        for length, size in sizes.items():
            reply = kms.GenerateDataKey(**common, **size)
            self.assertEqual((len(reply["Plaintext"]), reply["KeyId"]), (length, f"{ARN}key/{key}"))
            self.assertEqual(kms.open(reply["CiphertextBlob"], a="b"), reply["Plaintext"])
            reply = kms.GenerateDataKeyWithoutPlaintext(**common, **size)
            self.assertEqual(len(kms.open(reply["CiphertextBlob"], a="b")), length)
            self.assertEqual(len(kms.GenerateRandom(NumberOfBytes=length)["Plaintext"]), length)
        for spec, expected in PAIRS.items():
            reply = kms.GenerateDataKeyPair(KeyPairSpec=spec, **common)
            private, public = reply["PrivateKeyPlaintext"], load_der_public_key(reply["PublicKey"])
            self.assertEqual(kms.open(reply["PrivateKeyCiphertextBlob"], a="b"), private)
            self.assertEqual(load_der_private_key(private, None).public_key(), public)
            self.assertEqual(key_kind(public), expected)

    def test_ciphertexts_have_the_documented_formats(self):
        secret = os.urandom(32)
        key = adopted(secret, "aes")
        blob = kms.ReEncrypt(
            CiphertextBlob=kms.seal(kms.create(), old="1"),
            SourceEncryptionContext={"old": "1"},
            DestinationKeyId=key,
            DestinationEncryptionContext={"z": "", "a": "bc"},
        )["CiphertextBlob"]
        self.assertEqual(blob[:17], b"\1" + uuid.UUID(key).bytes)
        aad = b"\xff\xffkms\0" + blob[:33] + b"\0\0\0\1a\0\0\0\2bc\0\0\0\1z\0\0\0\0"
        self.assertEqual(AESGCM(secret).decrypt(blob[33:45], blob[45:], aad), b"text")
        text = Transit(gateway).seal(kms.name(key), associated_data=b64(b"ad"))
        blob, aad = raw(text.removeprefix("vault:v1:")), b"\xff\xfftransit\0ad"
        self.assertEqual(AESGCM(secret).decrypt(blob[:12], blob[12:], aad), b"text")
        self.assertEqual(kms.describe(key)["Origin"], "EXTERNAL")
        self.row("UnsupportedOperation", kms.RotateKeyOnDemand, KeyId=key)
