"""A minimal PKCS#11 binding that passes templates unchanged and exposes return codes."""

import ctypes
import struct
from ctypes import byref, c_ulong, c_void_p, create_string_buffer

ATTRIBUTES = dict(
    CLASS=0, TOKEN=1, PRIVATE=2, LABEL=3, APPLICATION=0x10, VALUE=0x11, OBJECT_ID=0x12,
    CERTIFICATE_TYPE=0x80, ISSUER=0x81, SERIAL_NUMBER=0x82, TRUSTED=0x86, CHECK_VALUE=0x90,
    KEY_TYPE=0x100, SUBJECT=0x101, ID=0x102, SENSITIVE=0x103, ENCRYPT=0x104, DECRYPT=0x105,
    WRAP=0x106, UNWRAP=0x107, SIGN=0x108, VERIFY=0x10A, DERIVE=0x10C, START_DATE=0x110,
    END_DATE=0x111, MODULUS=0x120, MODULUS_BITS=0x121, PUBLIC_EXPONENT=0x122,
    PRIVATE_EXPONENT=0x123, PRIME_1=0x124, PRIME_2=0x125, EXPONENT_1=0x126, EXPONENT_2=0x127,
    COEFFICIENT=0x128, VALUE_LEN=0x161, EXTRACTABLE=0x162, LOCAL=0x163, NEVER_EXTRACTABLE=0x164,
    ALWAYS_SENSITIVE=0x165, MODIFIABLE=0x170, COPYABLE=0x171, DESTROYABLE=0x172, EC_PARAMS=0x180,
    EC_POINT=0x181, WRAP_WITH_TRUSTED=0x210, WRAP_TEMPLATE=0x40000211, UNWRAP_TEMPLATE=0x40000212,
    ALLOWED_MECHANISMS=0x40000600, SHA1_SIGN=0xC8534D01, READABLE_SECRETS=0xC8534D02,
    PARAMETER_SET=0x61D, ENCAPSULATE=0x633, DECAPSULATE=0x634, SEED=0x637,
)
CODES = {
    0: "OK", 5: "GENERAL_ERROR", 6: "FUNCTION_FAILED", 7: "ARGUMENTS_BAD",
    0x10: "ATTRIBUTE_READ_ONLY", 0x11: "ATTRIBUTE_SENSITIVE", 0x12: "ATTRIBUTE_TYPE_INVALID",
    0x13: "ATTRIBUTE_VALUE_INVALID", 0x1B: "ACTION_PROHIBITED", 0x60: "KEY_HANDLE_INVALID",
    0x63: "KEY_TYPE_INCONSISTENT", 0x68: "KEY_FUNCTION_NOT_PERMITTED", 0x69: "KEY_NOT_WRAPPABLE",
    0x6A: "KEY_UNEXTRACTABLE", 0x70: "MECHANISM_INVALID", 0x71: "MECHANISM_PARAM_INVALID",
    0x82: "OBJECT_HANDLE_INVALID", 0xC0: "SIGNATURE_INVALID", 0xD0: "TEMPLATE_INCOMPLETE",
    0xD1: "TEMPLATE_INCONSISTENT",
}
DATA, CERTIFICATE, PUBLIC, PRIVATE, SECRET = range(5)
RSA, EC, GENERIC, AES, EDWARDS = 0, 3, 0x10, 0x1F, 0x40
P256 = bytes.fromhex("06082a8648ce3d030107")
ED25519 = bytes.fromhex("06032b6570")
RSA_GEN, EC_GEN, EDWARDS_GEN, AES_GEN = 0, 0x1040, 0x1055, 0x1080
# Buffers that mechanism parameters and nested templates point to.
BUFFERS = []


class Error(Exception):
    """A return code other than CKR_OK."""


def words(*values):
    """Packs numbers, and pointers to byte strings, as a C structure."""
    def word(value):
        if isinstance(value, int):
            return value
        BUFFERS.append(create_string_buffer(value, len(value) + 1))
        return ctypes.addressof(BUFFERS[-1])
    return struct.pack(f"{len(values)}L", *map(word, values))


def encode(value):
    if isinstance(value, bool):
        return bytes([value])
    if isinstance(value, int):
        return words(value)
    if isinstance(value, dict):
        pairs = [(ATTRIBUTES[name], encode(item)) for name, item in value.items()]
        return b"".join(words(kind, item, len(item)) for kind, item in pairs)
    return value


def template(attributes):
    return encode(attributes), len(attributes)


def mechanism(value):
    kind, parameter = value if isinstance(value, tuple) else (value, b"")
    return words(kind, parameter or 0, len(parameter))


OAEP = (9, words(0x220, 1, 1, 0, 0))


def outcome(function, *arguments, **attributes):
    """Returns the name of the return code, and the result."""
    try:
        return "OK", function(*arguments, **attributes)
    except Error as error:
        return str(error), None


class Session:
    """A read-write session with the library's first token."""

    def __init__(self, library, pin=None):
        self.library = ctypes.CDLL(library)
        self.library.C_Initialize(None)
        slots, count, handle = (c_ulong * 8)(), c_ulong(8), c_ulong()
        assert self.library.C_GetSlotList(1, None, byref(count)) == 0
        assert self.library.C_GetSlotList(1, slots, byref(count)) == 0
        slot = c_ulong(slots[0])
        assert self.library.C_OpenSession(slot, c_ulong(6), None, None, byref(handle)) == 0
        self.handle = handle.value
        if pin:
            self.call("Login", 1, pin.encode(), len(pin))

    def call(self, name, *arguments):
        arguments = [c_void_p(a) if isinstance(a, int) else a for a in (self.handle, *arguments)]
        code = getattr(self.library, "C_" + name)(*arguments)
        if code:
            raise Error(CODES.get(code, hex(code)))

    def new(self, name, *arguments):
        handle = c_ulong()
        self.call(name, *arguments, byref(handle))
        return handle.value

    def output(self, name, *arguments, size=4096):
        buffer, length = create_string_buffer(size), c_ulong(size)
        self.call(name, *arguments, buffer, byref(length))
        return buffer.raw[:length.value]

    def create(self, **attributes):
        return self.new("CreateObject", *template(attributes))

    def generate(self, **attributes):
        return self.new("GenerateKey", mechanism(AES_GEN), *template(attributes))

    def pair(self, kind, public, private):
        first = c_ulong()
        templates = *template(public), *template(private)
        second = self.new("GenerateKeyPair", mechanism(kind), *templates, byref(first))
        return first.value, second

    def copy(self, handle, **attributes):
        return self.new("CopyObject", handle, *template(attributes))

    def set(self, handle, **attributes):
        self.call("SetAttributeValue", handle, *template(attributes))

    def destroy(self, handle):
        self.call("DestroyObject", handle)

    def get(self, handle, name):
        buffer = create_string_buffer(4096)
        attribute = (c_ulong * 3)(ATTRIBUTES[name], ctypes.addressof(buffer), 4096)
        self.call("GetAttributeValue", handle, attribute, 1)
        return buffer.raw[:attribute[2]]

    def find(self, **attributes):
        handles, count = (c_ulong * 1024)(), c_ulong()
        self.call("FindObjectsInit", *template(attributes))
        self.call("FindObjects", handles, 1024, byref(count))
        self.call("FindObjectsFinal")
        return handles[:count.value]

    def run(self, name, kind, key, data):
        """Signs, encrypts or decrypts."""
        self.call(name + "Init", mechanism(kind), key)
        return self.output(name, data, len(data), size=len(data) + 4096)

    def verify(self, kind, key, data, signature):
        self.call("VerifyInit", mechanism(kind), key)
        self.call("Verify", data, len(data), signature, len(signature))

    def wrap(self, kind, wrapping, key):
        return self.output("WrapKey", mechanism(kind), wrapping, key)

    def unwrap(self, kind, key, data, **attributes):
        return self.new("UnwrapKey", mechanism(kind), key, data, len(data), *template(attributes))

    def derive(self, kind, key, **attributes):
        return self.new("DeriveKey", mechanism(kind), key, *template(attributes))

    def encapsulate(self, kind, key, **attributes):
        """Asks for the length first. Returns the ciphertext and the new key."""
        arguments, length = (mechanism(kind), key, *template(attributes)), c_ulong()
        self.new("EncapsulateKey", *arguments, None, byref(length))
        buffer = create_string_buffer(length.value)
        handle = self.new("EncapsulateKey", *arguments, buffer, byref(length))
        return buffer.raw[:length.value], handle

    def decapsulate(self, kind, key, data, **attributes):
        arguments = mechanism(kind), key, *template(attributes)
        return self.new("DecapsulateKey", *arguments, data, len(data))
