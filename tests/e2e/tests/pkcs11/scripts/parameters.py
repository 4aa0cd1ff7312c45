"""Generates the mechanism parameters that SoftHSM2 lacks, and compares the results with OpenSSL.

Usage: parameters.py LIBRARY PIN SEED ROUNDS
"""

import hashlib
import hmac
import random
import subprocess
import sys
from pathlib import Path

from cryptography.hazmat.primitives import cmac, hashes, keywrap, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, mldsa, mlkem, rsa
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.kdf import concatkdf, hkdf, kbkdf, x963kdf
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from binding import *

library, pin, seed, rounds = sys.argv[1:]
s, rng, ROUNDS = Session(library, pin), random.Random(int(seed)), range(int(rounds))
INVALID, WRONG_WRAPPED_KEY = "MECHANISM_PARAM_INVALID", "0x110"
GCM, CLOUDHSM_GCM, CMAC = 0x1087, 0x80001087, 0x108A


class Hash:
    """A hash function with its constants. That of its HMAC is the next after the digest's."""

    def __init__(self, function, digest, mgf, x963, sp800):
        self.function, self.name, self.size = function(), function.name, function.digest_size
        self.digest, self.hmac, self.mgf = digest, digest + 1, mgf
        self.x963, self.sp800 = x963, sp800

    def __repr__(self):
        return self.name


HASHES = [Hash(*row) for row in [
    (hashes.SHA1, 0x220, 1, 2, 14), (hashes.SHA224, 0x255, 5, 5, 15),
    (hashes.SHA256, 0x250, 2, 6, 16), (hashes.SHA384, 0x260, 3, 7, 17),
    (hashes.SHA512, 0x270, 4, 8, 18), (hashes.SHA3_224, 0x2B5, 6, 10, 19),
    (hashes.SHA3_256, 0x2B0, 7, 11, 20), (hashes.SHA3_384, 0x2C0, 8, 12, 21),
    (hashes.SHA3_512, 0x2D0, 9, 13, 22),
]]


def each_hash():
    """Yields every hash once, and then random ones."""
    for index in ROUNDS:
        yield HASHES[index] if index < len(HASHES) else rng.choice(HASHES)


def some_bytes(longest=40):
    return rng.randbytes(rng.choice([0, 1, rng.randint(2, longest)]))


def sized(data):
    return data, len(data)


def openssl(line, data):
    return subprocess.run(["openssl", *line.split()], input=data, stdout=subprocess.PIPE,
                          check=True).stdout


def secret(kind, value, **flags):
    return s.create(CLASS=SECRET, KEY_TYPE=kind, VALUE=value, **flags)


def assert_key(handle, value, *details):
    """Keys can't be read, so this compares their lengths and an HMAC."""
    found = s.get(handle, "VALUE_LEN"), s.run("Sign", 0x251, handle, b"x")
    assert found == (words(len(value)), hmac.digest(value, b"x", "sha256")), details
    s.destroy(handle)


def derive(kind, base, length):
    return s.derive(kind, base, CLASS=SECRET, KEY_TYPE=GENERIC, VALUE_LEN=length, SIGN=True)


def unwrap(kind, key, wrapped):
    return s.unwrap(kind, key, wrapped, CLASS=SECRET, KEY_TYPE=GENERIC, SIGN=True)


def target(length):
    value = rng.randbytes(length)
    return value, secret(GENERIC, value, SIGN=True, EXTRACTABLE=True, SENSITIVE=False)


def aes(**flags):
    value = rng.randbytes(rng.choice([16, 24, 32]))
    return value, secret(AES, value, **flags)


def refused(expected, function, *arguments):
    code, _ = outcome(function, *arguments)
    assert code == expected, (code, arguments)


RSA_KEY = rsa.generate_private_key(65537, 2048)
Path("rsa.pem").write_bytes(RSA_KEY.private_bytes(
    Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))


def rsa_pair(public_usage, private_usage, **flags):
    numbers = RSA_KEY.private_numbers()
    encoded = lambda **all: {n: v.to_bytes((v.bit_length() + 7) // 8) for n, v in all.items()}
    public = encoded(MODULUS=numbers.public_numbers.n, PUBLIC_EXPONENT=65537)
    private = encoded(PRIVATE_EXPONENT=numbers.d, PRIME_1=numbers.p, PRIME_2=numbers.q,
                      EXPONENT_1=numbers.dmp1, EXPONENT_2=numbers.dmq1, COEFFICIENT=numbers.iqmp)
    return (s.create(CLASS=PUBLIC, KEY_TYPE=RSA, **public, **{public_usage: True}),
            s.create(CLASS=PRIVATE, KEY_TYPE=RSA, **public, **private, **{private_usage: True},
                     **flags))


def oaep_parameters(digest):
    """Returns CK_RSA_PKCS_OAEP_PARAMS, and the options of openssl for the same."""
    mgf, label = rng.choice([digest, rng.choice(HASHES)]), some_bytes()
    options = ["rsa_padding_mode:oaep", f"rsa_oaep_md:{digest}", f"rsa_mgf1_md:{mgf}"]
    options += [f"rsa_oaep_label:{label.hex()}"] if label else []
    options = "-inkey rsa.pem -pkeyopt " + " -pkeyopt ".join(options)
    return words(digest.digest, mgf.mgf, 1, *sized(label)), options


def oaep_encryption():
    public, private = rsa_pair("ENCRYPT", "DECRYPT")
    for digest in each_hash():
        (parameter, options), data = oaep_parameters(digest), some_bytes(100) + b"x"
        sealed = s.run("Encrypt", (9, parameter), public, data)
        assert openssl(f"pkeyutl -decrypt {options}", sealed) == data, options
        sealed = openssl(f"pkeyutl -encrypt {options}", data)
        assert s.run("Decrypt", (9, parameter), private, sealed) == data, options
        other_label = parameter[:24] + words(*sized(b"another label"))
        refused("0x40", s.run, "Decrypt", (9, other_label), private, sealed)
    s.destroy(private)


def oaep_wrapping():
    public, private = rsa_pair("WRAP", "UNWRAP")
    for digest in each_hash():
        (parameter, options), (value, key) = oaep_parameters(digest), target(rng.randint(1, 64))
        wrapped = s.wrap((9, parameter), public, key)
        assert openssl(f"pkeyutl -decrypt {options}", wrapped) == value, options
        assert_key(unwrap((9, parameter), private, wrapped), value, options)
    s.destroy(private)


def rsa_aes_wrapping():
    public, private = rsa_pair("WRAP", "UNWRAP")
    for digest in each_hash():
        (parameter, options), (value, key) = oaep_parameters(digest), target(rng.randint(1, 64))
        bits = rng.choice([128, 192, 256])
        kind = 0x1054, words(bits, parameter)
        wrapped = s.wrap(kind, public, key)
        inner = openssl(f"pkeyutl -decrypt {options}", wrapped[:256])
        assert 8 * len(inner) == bits, options
        assert keywrap.aes_key_unwrap_with_padding(inner, wrapped[256:]) == value, options
        assert_key(unwrap(kind, private, wrapped), value, bits, options)
        # The first unwrap has fixed the family, so the temporary key does not unwrap alone.
        refused("MECHANISM_INVALID", unwrap, (9, parameter), private, wrapped[:256])
    s.destroy(private)


def pss():
    public, private = rsa_pair("VERIFY", "SIGN", SHA1_SIGN=True)
    for digest in each_hash():
        mgf, salt, data = rng.choice(HASHES), rng.randrange(190), rng.randbytes(digest.size)
        kind = 0xD, words(digest.digest, mgf.mgf, salt)
        options = (f"-inkey rsa.pem -pkeyopt digest:{digest} -pkeyopt rsa_padding_mode:pss "
                   f"-pkeyopt rsa_pss_saltlen:{salt} -pkeyopt rsa_mgf1_md:{mgf}")
        Path("signature").write_bytes(s.run("Sign", kind, private, data))
        openssl(f"pkeyutl -verify -sigfile signature {options}", data)
        signature = openssl(f"pkeyutl -sign {options}", data)
        s.verify(kind, public, data, signature)
        other = 0xD, words(digest.digest, mgf.mgf % 9 + 1, salt)
        refused("SIGNATURE_INVALID", s.verify, other, public, data, signature)
    s.destroy(private)


def aes_key_wrap():
    for _ in ROUNDS:
        (kek, wrapping), iv = aes(WRAP=True, UNWRAP=True), rng.randbytes(8)
        number = rng.choice([0x2109, 0x80002109, 0x8000210A])
        is_padded = number == 0x8000210A
        value, key = target(rng.randint(8, 64) if is_padded else 8 * rng.randint(2, 8))
        count = 8 - len(value) % 8 if is_padded else 0
        line = f"enc -id-aes{8 * len(kek)}-wrap -K {kek.hex()} -iv {iv.hex()}"
        wrapped = s.wrap((number, iv), wrapping, key)
        assert wrapped == openssl(line, value + bytes([count] * count)), (number, line)
        assert_key(unwrap((number, iv), wrapping, wrapped), value, number, line)
        refused(WRONG_WRAPPED_KEY, unwrap, number, wrapping, wrapped)
    refused(INVALID, s.wrap, (0x2109, bytes(7)), wrapping, key)
    refused(INVALID, s.wrap, (0x210B, bytes(4)), wrapping, key)


def gcm():
    def seal(key, iv):
        encryptor = Cipher(algorithms.AES(key), modes.GCM(iv)).encryptor()
        encryptor.authenticate_additional_data(aad)
        return encryptor.update(value) + encryptor.finalize() + encryptor.tag[:tag]

    def parameter(iv, iv_len, aad):
        return words(iv, iv_len, 8 * iv_len, *sized(aad), 8 * tag)

    for _ in ROUNDS:
        (kek, wrapping), (value, key) = aes(WRAP=True, UNWRAP=True), target(rng.randint(1, 64))
        aad, tag, buffer = some_bytes(), rng.randint(12, 16), create_string_buffer(12)
        kind = GCM, parameter(ctypes.addressof(buffer), 12, aad)
        s.call("WrapKey", mechanism(kind), wrapping, key, None, byref(c_ulong()))
        assert s.wrap(kind, wrapping, key) == seal(kek, buffer.raw), (aad, tag)
        # The buffer now has an IV, which must not be used again.
        refused(INVALID, s.wrap, kind, wrapping, key)

        iv = rng.randbytes(rng.choice([12, rng.randint(8, 128)]))
        wrapped = seal(kek, iv)
        assert_key(unwrap((GCM, parameter(*sized(iv), aad)), wrapping, wrapped), value, iv, tag)
        other = GCM, parameter(*sized(iv), aad + b"x")
        refused(WRONG_WRAPPED_KEY, unwrap, other, wrapping, wrapped)

        kind = CLOUDHSM_GCM, parameter(0, 0, aad)
        wrapped = s.wrap(kind, wrapping, key)
        assert wrapped[12:] == seal(kek, wrapped[:12]), (aad, tag)
        assert_key(unwrap(kind, wrapping, wrapped), value, aad, tag)
        cipher_key, cipher = aes(ENCRYPT=True, DECRYPT=True)
        sealed = s.run("Encrypt", kind, cipher, value)
        assert sealed[12:] == seal(cipher_key, sealed[:12]), (aad, tag)
        assert s.run("Decrypt", kind, cipher, sealed) == value
    tag = 8
    refused(INVALID, s.wrap, (CLOUDHSM_GCM, parameter(0, 0, b"")), wrapping, key)


def counter_mode(key, digest, before, width, order, after, length):
    """OpenSSL's counter is big-endian, so the other order is built from the function."""
    if order == "big":
        kdf = kbkdf.KBKDFHMAC if digest else kbkdf.KBKDFCMAC
        return kdf(digest.function if digest else algorithms.AES, kbkdf.Mode.CounterMode, length,
                   width, None, kbkdf.CounterLocation.MiddleFixed, None, None, before + after,
                   break_location=len(before)).derive(key)
    blocks = b""
    for counter in range(1, 33):
        data, mac = before + counter.to_bytes(width, order) + after, cmac.CMAC(algorithms.AES(key))
        mac.update(data)
        blocks += hmac.digest(key, data, digest.name) if digest else mac.finalize()
    return blocks[:length]


def counter_kdf():
    def structure(is_standard, function, parts):
        array = b"".join(words(kind, *sized(value)) for kind, value in parts)
        if is_standard:
            return 0x3AC, words(function, len(parts), array, 0, 0)
        return 0x80000001, words(function, len(parts), array)

    for digest in [*each_hash(), *each_hash(), *[None] * len(ROUNDS)]:
        (key, base), length, width = aes(DERIVE=True), rng.randint(14, 200), rng.randint(1, 4)
        # The types of the counter, the length and a byte array: the standard's, or CloudHSM's.
        is_standard, types = rng.choice([(True, (1, 3, 4))] * 2 + [(False, (1, 3, 4)),
                                                                   (False, (4, 7, 8))])
        order = lambda: rng.choice(["big", "little"]) if is_standard else "big"
        flag = lambda order: [order == "little"] if is_standard else []
        counter_order, length_order = order(), order()
        method, length_width = rng.choice([1, 2]), rng.randint(2, 8)
        unit = 1 if method == 1 else digest.size if digest else 16
        encoded = (-(-length // unit) * unit * 8).to_bytes(length_width, length_order)
        arrays = [rng.randbytes(rng.randint(1, 20)) for _ in range(rng.randint(1, 3))]
        inputs = [((types[2], array), array) for array in arrays]
        if rng.random() < 0.7:
            inputs += [((types[1], words(method, *flag(length_order), 8 * length_width)), encoded)]
        rng.shuffle(inputs)
        parts, values = map(list, zip(*inputs))
        position = rng.choice([0, rng.randint(0, len(parts))])
        parts.insert(position, (types[0], words(*flag(counter_order), 8 * width)))
        before, after = b"".join(values[:position]), b"".join(values[position:])
        kind = structure(is_standard, digest.hmac if digest else CMAC, parts)
        expected = counter_mode(key, digest, before, width, counter_order, after, length)
        assert_key(derive(kind, base, length), expected, digest, is_standard, parts)

    parts = [(4, words(16)), (7, words(1, 16)), (5, b"label"), (6, b"context")]
    expected = counter_mode(key, None, b"", 2, "big", b"label\0context\1\0", 32)
    assert_key(derive(structure(False, CMAC, parts), base, 32), expected)
    counter, array = (1, words(0, 32)), (4, b"label")
    for parts in [[array], [counter, counter], [(1, words(0, 12))], [(1, words(0, 40))],
                  [counter, (3, words(1, 0, 8))], [counter, (3, words(3, 0, 32))],
                  [counter, (2, words(0, 32))]]:
        refused(INVALID, derive, structure(True, CMAC, parts), base, 32)
    generic = secret(GENERIC, key, DERIVE=True)
    refused("KEY_TYPE_INCONSISTENT", derive, structure(True, CMAC, [counter]), generic, 32)


def hkdf_steps():
    def kind(extract, expand, salt_type):
        return 0x402A, words(extract + (expand << 8), digest.digest, salt_type, *sized(salt), 0,
                             *sized(info))

    for digest in each_hash():
        key, salt, info = rng.randbytes(64), some_bytes(), some_bytes()
        base, length = secret(GENERIC, key, DERIVE=True), rng.randint(14, 512)
        expected = hkdf.HKDF(digest.function, length, salt, info).derive(key)
        assert_key(derive(kind(1, 1, 2), base, length), expected, digest, salt, info)
        expected = hkdf.HKDFExpand(digest.function, length, info).derive(key)
        assert_key(derive(kind(0, 1, 1), base, length), expected, digest, info)
    for parameter in kind(1, 0, 2), kind(1, 1, 4):
        refused(INVALID, derive, parameter, base, 32)


def ecdh():
    curves = [(ec.SECP256R1(), P256), (ec.SECP384R1(), bytes.fromhex("06052b81040022")),
              (ec.SECP521R1(), bytes.fromhex("06052b81040023"))]
    for digest in each_hash():
        curve, oid = rng.choice(curves)
        ours, theirs = ec.generate_private_key(curve), ec.generate_private_key(curve)
        shared, info = ours.exchange(ec.ECDH(), theirs.public_key()), some_bytes()
        base = s.create(CLASS=PRIVATE, KEY_TYPE=EC, EC_PARAMS=oid, DERIVE=True,
                        VALUE=ours.private_numbers().private_value.to_bytes(len(shared)),
                        READABLE_SECRETS=True)
        form = rng.choice([PublicFormat.UncompressedPoint, PublicFormat.CompressedPoint])
        point = theirs.public_key().public_bytes(Encoding.X962, form)
        length = rng.randint(14, 200)
        for kdf, data, expected in [
            (1, b"", shared[-rng.randint(14, len(shared)):]),
            (digest.x963, info, x963kdf.X963KDF(digest.function, length, info).derive(shared)),
            (digest.sp800, info,
             concatkdf.ConcatKDFHash(digest.function, length, info).derive(shared)),
        ]:
            kind = 0x1050, words(kdf, len(data), data, len(point), point)
            assert_key(derive(kind, base, len(expected)), expected, kdf, curve.name, form)
            readable = s.derive(kind, base, CLASS=SECRET, KEY_TYPE=GENERIC, SENSITIVE=False,
                                VALUE_LEN=len(expected))
            assert s.get(readable, "VALUE") == expected, (kdf, curve.name)
    refused(INVALID, derive, (0x1050, words(0x17, 0, 0, len(point), point)), base, 32)


def eddsa():
    """RFC 8032, sections 7.2 and 7.3."""
    for seed, prehashed, context, message, signature in [
        ("0305334e381af78f141cb666f6199f57bc3495335a256a95bd2a55bf546663f6", 0, b"foo",
         "f726936d19c800494e3fdaff20b276a8",
         "55a4cc2f70a54e04288c5f4cd1e45a7bb520b36292911876cada7323198dd87a"
         "8b36950b95130022907a7fb7c4e9b2d5f6cca685a587b4b21f4b888e4e7edb0d"),
        ("833fe62409237b9d62ec77587520911e9a759cec1d19755b7da901b96dca3d42", 1, b"", "616263",
         "98a70222f0b8121aa9d30f813d683f809e462b469c7ff87639499bb94e6dae41"
         "31f85042463c2a355a2003d062adf5aaa10b8c61e636062aaad11c2a26083406"),
    ]:
        seed, message, signature = map(bytes.fromhex, [seed, message, signature])
        point = ed25519.Ed25519PrivateKey.from_private_bytes(seed).public_key().public_bytes_raw()
        common = dict(KEY_TYPE=EDWARDS, EC_PARAMS=ED25519)
        private = s.create(CLASS=PRIVATE, VALUE=seed, SIGN=True, **common)
        public = s.create(CLASS=PUBLIC, EC_POINT=b"\4\x20" + point, VERIFY=True, **common)
        kind = lambda context: (0x1057, words(prehashed, len(context), context))
        assert s.run("Sign", kind(context), private, message) == signature
        s.verify(kind(context), public, message, signature)
        refused("SIGNATURE_INVALID", s.verify, kind(b"other"), public, message, signature)
        context, message = rng.randbytes(255), rng.randbytes(70_000)
        s.verify(kind(context), public, message, s.run("Sign", kind(context), private, message))
        refused(INVALID, s.run, "Sign", kind(bytes(256)), private, message)


def ml_dsa():
    public, private = s.pair(0x1C, dict(PARAMETER_SET=2, VERIFY=True), dict(SIGN=True))
    theirs = mldsa.MLDSA65PublicKey.from_public_bytes(s.get(public, "VALUE"))
    for _ in ROUNDS:
        context, message = some_bytes(255), rng.randbytes(rng.choice([0, 100, 70_000]))
        kind = 0x1D, words(rng.randrange(2), *sized(context))
        signature = s.run("Sign", kind, private, message)
        theirs.verify(signature, message, context)
        s.verify(kind, public, message, signature)
        other = 0x1D, words(0, *sized(b"another context"))
        refused("SIGNATURE_INVALID", s.verify, other, public, message, signature)
    refused(INVALID, s.run, "Sign", (0x1D, words(2, 0, 0)), private, b"")
    key_hash = hashlib.shake_256(theirs.public_bytes_raw()).digest(64)
    mu = hashlib.shake_256(key_hash + b"\0\3ctx" + message).digest(64)
    signature = s.run("Sign", 0x403C, private, mu)
    theirs.verify(signature, message, b"ctx")
    s.verify(0x403C, public, mu, signature)
    refused("SIGNATURE_INVALID", s.verify, 0x403C, public, key_hash, signature)
    refused("0x21", s.run, "Sign", 0x403C, private, mu[1:])


def ml_kem():
    kem, key_type = 0x17, 0x49
    hidden = dict(CLASS=SECRET, KEY_TYPE=GENERIC, SIGN=True)
    readable = hidden | dict(SENSITIVE=False)
    for number, private_class, public_class in [
        (2, mlkem.MLKEM768PrivateKey, mlkem.MLKEM768PublicKey),
        (3, mlkem.MLKEM1024PrivateKey, mlkem.MLKEM1024PublicKey),
    ]:
        common, seed = dict(KEY_TYPE=key_type, PARAMETER_SET=number), rng.randbytes(64)
        theirs = private_class.from_seed_bytes(seed)
        raw = theirs.public_key().public_bytes_raw()
        public = s.create(CLASS=PUBLIC, VALUE=raw, ENCAPSULATE=True, **common)
        ciphertext, sent = s.encapsulate(kem, public, **hidden)
        assert_key(sent, theirs.decapsulate(ciphertext))
        ciphertext, sent = s.encapsulate(kem, public, **readable)
        assert s.get(sent, "VALUE") == theirs.decapsulate(ciphertext)
        imported = s.create(CLASS=PRIVATE, SEED=seed, READABLE_SECRETS=True, **common)
        received = s.decapsulate(kem, imported, ciphertext, **readable)
        assert s.get(received, "VALUE") == s.get(sent, "VALUE")
        refused("ATTRIBUTE_SENSITIVE", s.get, imported, "SEED")

        public, private = s.pair(0xF, dict(PARAMETER_SET=number, ENCAPSULATE=True), {})
        expected, ciphertext = public_class.from_public_bytes(s.get(public, "VALUE")).encapsulate()
        assert_key(s.decapsulate(kem, private, ciphertext, **hidden), expected)
        assert_key(s.decapsulate(kem, private, ciphertext, VALUE_LEN=16, **hidden), expected[:16])
        before = len(s.find(CLASS=SECRET))
        ciphertext, sent = s.encapsulate(kem, public, **hidden)
        assert len(s.find(CLASS=SECRET)) == before + 1, "asking for the length creates no key"
        received = s.decapsulate(kem, private, ciphertext, **hidden)
        assert s.run("Sign", 0x251, sent, b"x") == s.run("Sign", 0x251, received, b"x")
        refused("ATTRIBUTE_SENSITIVE", s.get, received, "VALUE")
        for code, key, data, attributes in [
            ("TEMPLATE_INCONSISTENT", private, ciphertext, readable),
            ("TEMPLATE_INCONSISTENT", private, ciphertext, hidden | dict(VALUE_LEN=33)),
            ("0x112", private, ciphertext[1:], hidden),
        ]:
            assert outcome(s.decapsulate, kem, key, data, **attributes)[0] == code, attributes
        s.set(private, DECAPSULATE=False)
        refused("KEY_FUNCTION_NOT_PERMITTED", s.decapsulate, kem, private, ciphertext)


for check in [oaep_encryption, oaep_wrapping, rsa_aes_wrapping, pss, aes_key_wrap, gcm, counter_kdf,
              hkdf_steps, ecdh, eddsa, ml_dsa, ml_kem]:
    check()
