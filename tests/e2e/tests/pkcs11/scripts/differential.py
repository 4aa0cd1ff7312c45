"""Runs seeded random calls on this library and on SoftHSM2, and compares the results.

Usage: differential.py LIBRARY SOFTHSM PIN DOCUMENT CERTIFICATE SEED STEPS
"""

import random
import re
import sys
from collections import Counter

from binding import *

library, softhsm, pin, document, certificate, seed, steps = sys.argv[1:]
ours, soft = sessions = Session(library, pin), Session(softhsm, pin)
rng = random.Random(int(seed))
documented = set(re.findall(r"^\| `([a-z-]+)` \|", open(document).read(), re.M))
counts, unexplained = Counter(), {}
KEYS = PRIVATE, SECRET
FLAGS = ("PRIVATE MODIFIABLE COPYABLE DESTROYABLE SENSITIVE EXTRACTABLE WRAP_WITH_TRUSTED SIGN "
         "VERIFY ENCRYPT DECRYPT WRAP UNWRAP DERIVE TOKEN LOCAL").split()
USAGES = set("SIGN VERIFY ENCRYPT DECRYPT WRAP UNWRAP DERIVE".split())
TEXTS = "LABEL ID SUBJECT APPLICATION OBJECT_ID ISSUER SERIAL_NUMBER START_DATE END_DATE".split()
READ = FLAGS + TEXTS + ("CLASS KEY_TYPE VALUE VALUE_LEN MODULUS EC_PARAMS CERTIFICATE_TYPE "
                        "ALWAYS_SENSITIVE NEVER_EXTRACTABLE TRUSTED").split()
TEMPLATE_ERRORS = {"ATTRIBUTE_READ_ONLY", "ATTRIBUTE_TYPE_INVALID", "ATTRIBUTE_VALUE_INVALID",
                   "TEMPLATE_INCONSISTENT", "ACTION_PROHIBITED"}
TRUE, FALSE = ("OK", b"\1"), ("OK", b"\0")
PURPOSES = {"SIGN", "VERIFY"}, {"ENCRYPT", "DECRYPT"}, {"WRAP", "UNWRAP"}, {"DERIVE"}
NEVER_EXTRACTABLE = {"WRAP", "UNWRAP", "DERIVE"}
# Values that no set or copy may give to a secret or private key, whatever SoftHSM does.
WEAKER = dict(dict.fromkeys(USAGES, True), EXTRACTABLE=True, SENSITIVE=False, PRIVATE=False,
              WRAP_WITH_TRUSTED=False, MODIFIABLE=True, COPYABLE=True)
# What this library may change although SoftHSM refuses.
MORE_CHANGES = {"APPLICATION", "OBJECT_ID", "ID", "ISSUER", "SERIAL_NUMBER", "START_DATE",
                "END_DATE", "SUBJECT", "LABEL", "DESTROYABLE"}
MORE_VALUES = {name: not item for name, item in WEAKER.items()}


def differ(reason, summary, details):
    """Records a difference. Its reason must be a row of the document's table."""
    if reason in documented:
        counts[reason] += 1
    else:
        unexplained.setdefault((reason, *summary), details)


def material(kind, public, shared, secret):
    """Lets SoftHSM generate a pair, and returns templates that import its halves."""
    halves = soft.pair(kind, public, dict(SENSITIVE=False, EXTRACTABLE=True))
    read = lambda half, names: {n: soft.get(half, n) for n in f"KEY_TYPE {names}".split()}
    result = (dict(read(halves[0], shared), CLASS=PUBLIC),
              dict(read(halves[1], secret), CLASS=PRIVATE))
    for half in halves:
        soft.destroy(half)
    return result


def curve(kind, parameters):
    return material(kind, dict(EC_PARAMS=parameters), "EC_PARAMS EC_POINT", "EC_PARAMS VALUE")


def secret(kind, length):
    return dict(CLASS=SECRET, KEY_TYPE=kind, VALUE=rng.randbytes(length))


rsa = material(RSA_GEN, dict(MODULUS_BITS=2048, PUBLIC_EXPONENT=b"\1\0\1"),
               "MODULUS PUBLIC_EXPONENT", "MODULUS PUBLIC_EXPONENT PRIVATE_EXPONENT PRIME_1 "
               "PRIME_2 EXPONENT_1 EXPONENT_2 COEFFICIENT")


def value(name):
    if name in FLAGS:
        return rng.random() < 0.5
    if name.endswith("DATE"):
        return rng.choice([b"20260101", b"20401231"])
    return rng.choice([b"a", b"b", b"two words", b"\xe9\xff", "ü".encode()])


def draw(kind, count):
    """Returns random attributes, most of which apply to the class."""
    names = "LABEL LABEL PRIVATE MODIFIABLE COPYABLE DESTROYABLE TOKEN " + {
        DATA: "APPLICATION OBJECT_ID",
        CERTIFICATE: "ID ISSUER SERIAL_NUMBER START_DATE",
        PUBLIC: "ID SUBJECT VERIFY ENCRYPT WRAP END_DATE",
        PRIVATE: "ID SUBJECT SIGN DECRYPT DERIVE SENSITIVE EXTRACTABLE WRAP_WITH_TRUSTED END_DATE",
        SECRET: "ID SIGN VERIFY ENCRYPT DECRYPT WRAP UNWRAP SENSITIVE EXTRACTABLE START_DATE",
    }[kind]
    pick = lambda: rng.choice(names.split() if rng.random() < 0.95 else FLAGS + TEXTS)
    return {name: value(name) for name in [pick() for _ in range(count)]}


class Twin:
    """The same object on both tokens, and the attributes that templates assigned to it."""

    def __init__(self, kind, handles, assigned, half=False, inherited=()):
        self.kind, self.handles, self.assigned, self.half = kind, handles, dict(assigned), half
        self.differing = set()
        # Only imported public keys are exempt. Their templates name a class.
        self.has_one_purpose = kind in KEYS or (kind == PUBLIC and "CLASS" not in assigned)
        # The usages that were enabled at its creation, by a template or by default.
        self.requested = {name for name in USAGES if assigned.get(name) is True
                          or outcome(ours.get, handles[0], name) == TRUE} | set(inherited)

    def both(self, method, *arguments, **attributes):
        return [outcome(method, session, handle, *arguments, **attributes)
                for session, handle in zip(sessions, self.handles)]

    def read(self):
        return {name: self.both(Session.get, name) for name in READ}

    def changes(self, attributes):
        """Returns the attributes that differ from this library's values at the last comparison."""
        return {name: item for name, item in attributes.items()
                if self.values[name][0] != ("OK", encode(item))}

    def compare(self):
        self.differing, self.values = set(), self.read()
        for name, (a, b) in self.values.items():
            counts["attributes"] += 1
            if a != b:
                self.differing.add(name)
                summary = "read", self.kind, name, a[0], b[0]
                differ(self.explain(name, a, b), summary, (a, b, self.assigned))

    def explain(self, name, a, b):
        is_key = self.kind in KEYS
        if is_key and name == "VALUE":
            return "sensitive" if a[0] == "ATTRIBUTE_SENSITIVE" else None
        if is_key and name in ("SENSITIVE", "ALWAYS_SENSITIVE", "PRIVATE") and a == TRUE:
            return "sensitive"
        if a[0] == "OK" and b[0] == "ATTRIBUTE_TYPE_INVALID":
            return "more-attributes"
        if a[0] != b[0] and b[0] != "GENERAL_ERROR":
            return None
        if name not in self.assigned:
            is_default = name in FLAGS + TEXTS + ["NEVER_EXTRACTABLE"] and name != "LOCAL"
            return "defaults" if is_default else None
        if self.has_one_purpose and name in USAGES and (a, b) == (FALSE, TRUE):
            others = set().union(*(purpose for purpose in PURPOSES if name not in purpose))
            return "one-purpose" if self.requested & others else None
        if is_key and name == "EXTRACTABLE" and a == FALSE and self.requested & NEVER_EXTRACTABLE:
            return "one-purpose"
        if is_key and name == "COPYABLE" and a == FALSE:
            return "key-copies"
        if a == ("OK", encode(self.assigned[name])):
            return "softhsm-drops"
        return None


def compare_codes(call, kind, attributes, results, twin=None):
    """Returns whether both calls succeeded."""
    a, b = (code for code, _ in results)
    counts[f"{call} {'succeeded' if a == b == 'OK' else 'failed'}"] += 1
    if a == "OK" and twin and kind in KEYS:
        changes = twin.changes(attributes)
        assert not changes.items() & WEAKER.items(), (call, changes, twin.assigned)
    if a != b:
        reason = explain_codes(call, kind, attributes, a, b, twin)
        differ(reason, (call, kind, a, b), (attributes, twin and twin.assigned))
    return a == b == "OK"


def explain_codes(call, kind, attributes, a, b, twin):
    names = set(attributes)
    raised = {name for name in names if attributes[name] is True}
    if {a, b} <= TEMPLATE_ERRORS:
        return "error-codes"
    if twin and call == "copy" and (kind in KEYS or twin.half) and a in TEMPLATE_ERRORS:
        return "key-copies"
    if twin and "MODIFIABLE" in twin.differing and "ACTION_PROHIBITED" in (a, b):
        return "defaults"
    if twin and twin.differing & names and {a, b} <= TEMPLATE_ERRORS | {"OK"}:
        return "defaults"
    if a in TEMPLATE_ERRORS and b == "OK":
        if twin and twin.has_one_purpose and raised & USAGES:
            return "one-purpose"
        if not twin and kind in KEYS and a == "TEMPLATE_INCONSISTENT" and names & USAGES:
            return "one-purpose"
        if twin and kind in KEYS and attributes.get("SENSITIVE") is False:
            return "sensitive"
    if a == "OK" and b in TEMPLATE_ERRORS:
        if b == "ATTRIBUTE_TYPE_INVALID" and "ID" in names and kind == DATA:
            return "more-attributes"
        if twin and b in ("ATTRIBUTE_READ_ONLY", "TEMPLATE_INCONSISTENT"):
            others = twin.changes(attributes).items() - MORE_VALUES.items()
            allowed = MORE_CHANGES | (USAGES if kind == PUBLIC else set())
            allowed |= {"TOKEN", "MODIFIABLE"} if call == "copy" else set()
            return "more-changes" if {name for name, _ in others} <= allowed else None
    return None


twins = []


def admit(call, kind, attributes, results, source=None):
    if compare_codes(call, kind, attributes, results, source):
        assigned = {**(source.assigned if source else {}), **attributes}
        handles = [handle for _, handle in results]
        twins.append(Twin(kind, handles, assigned, inherited=source.requested if source else ()))
        twins[-1].compare()


def create():
    base = rng.choice([
        lambda: dict(CLASS=DATA, VALUE=rng.randbytes(20)),
        lambda: dict(CLASS=CERTIFICATE, CERTIFICATE_TYPE=0, SUBJECT=b"0\0",
                     VALUE=open(certificate, "rb").read()),
        lambda: secret(AES, rng.choice([16, 24, 32])),
        lambda: secret(GENERIC, 32),
        lambda: rsa[0],
        lambda: rng.choice(curve(EC_GEN, P256)),
    ])()
    attributes = {**base, **draw(base["CLASS"], rng.randrange(6))}
    admit("create", base["CLASS"], attributes, [outcome(s.create, **attributes) for s in sessions])


def generate():
    attributes = dict(draw(SECRET, rng.randrange(6)), VALUE_LEN=rng.choice([16, 32]))
    admit("generate", SECRET, attributes, [outcome(s.generate, **attributes) for s in sessions])


def generate_pair():
    public, private = dict(draw(PUBLIC, 3), EC_PARAMS=P256), draw(PRIVATE, 3)
    results = [outcome(s.pair, EC_GEN, public, private) for s in sessions]
    if compare_codes("pair", PRIVATE, {**public, **private}, results):
        for index, (kind, attributes) in enumerate([(PUBLIC, public), (PRIVATE, private)]):
            handles = [pair[index] for _, pair in results]
            usages = {name for name in USAGES if outcome(ours.get, results[0][1][1], name) == TRUE}
            twins.append(Twin(kind, handles, attributes, True, usages))
            twins[-1].compare()


def change():
    twin = rng.choice(twins)
    attributes = draw(twin.kind, rng.randint(1, 2))
    twin.compare()
    before = twin.read()
    results = twin.both(Session.set, **attributes)
    if results[0][0] != "OK":
        after = twin.read()
        assert all(before[name][0] == after[name][0] for name in READ), (attributes, results)
    if compare_codes("set", twin.kind, attributes, results, twin):
        twin.assigned.update(attributes)
        twin.compare()
    elif results[0][0] == "OK" or twin.read() != before:
        twins.remove(twin)


def copy():
    twin = rng.choice(twins)
    attributes = draw(twin.kind, rng.randrange(3))
    twin.compare()
    results = twin.both(Session.copy, **attributes)
    admit("copy", twin.kind, attributes, results, twin)
    if twin.kind in KEYS and results[0][0] == "OK":
        # The key has moved to the token, and its public half with it.
        twins[:] = [other for other in twins if other is not twin and not other.half]


def destroy():
    twin = rng.choice(twins)
    twin.compare()
    results = twin.both(Session.destroy)
    if compare_codes("destroy", twin.kind, dict(DESTROYABLE=True), results, twin):
        assert all(code != "OK" for code, _ in twin.both(Session.get, "CLASS"))
    twins.remove(twin)
    if twin.half and twin.kind == PRIVATE:
        for other in [other for other in twins if other.half]:
            if outcome(ours.get, other.handles[0], "CLASS")[0] != "OK":
                differ("pairs" if other.kind == PUBLIC else None, ("gone",), other.assigned)
                twins.remove(other)


def search():
    kind = rng.choice(twins).kind
    attributes = draw(kind, rng.randrange(3))
    if rng.random() < 0.5:
        attributes["CLASS"] = kind
    found = [ours.find(**attributes), outcome(soft.find, **attributes)[1]]
    if found[1] is None:
        differ("softhsm-drops", ("find",), attributes)
        outcome(soft.call, "FindObjectsFinal")
        found[1] = ()
        is_comparable = False
    else:
        counts["searches"] += 1
        is_comparable = True
    for twin in twins:
        reads = [twin.both(Session.get, name) for name in attributes]
        a, b = (handle in handles for handle, handles in zip(twin.handles, found))
        wanted = [("OK", encode(item)) for item in attributes.values()]
        counts["matches"] += a
        assert a == ([read[0] for read in reads] == wanted), (attributes, twin.assigned, a)
        if is_comparable and a != b and all(first == second for first, second in reads):
            differ(None, ("find", twin.kind, a, *attributes), twin.assigned)


def exchange():
    """What one token signs, encrypts or wraps, the other accepts."""
    def load(base, **flags):
        return [session.create(**base, **flags) for session in sessions]

    def directions():
        return [(0, 1, ours, soft), (1, 0, soft, ours)]

    def signatures(keys, verifiers, mechanisms):
        for kind in mechanisms:
            for i, j, first, second in directions():
                data = rng.randbytes(32 if kind == 0x1041 else rng.choice([1, 100, 70_000]))
                signature = first.run("Sign", kind, keys[i], data)
                second.verify(kind, verifiers[j], data, signature)
                wrong = bytes([data[0] ^ 1]) + data[1:]
                code, _ = outcome(second.verify, kind, verifiers[j], wrong, signature)
                assert code == "SIGNATURE_INVALID", (kind, code)
                counts["exchanges"] += 1

    def ciphers(encrypting, decrypting, mechanisms, lengths):
        for kind in mechanisms:
            for i, j, first, second in directions():
                data = rng.randbytes(rng.choice(lengths))
                sealed = first.run("Encrypt", kind, encrypting[i], data)
                assert second.run("Decrypt", kind, decrypting[j], sealed) == data, kind
                counts["exchanges"] += 1

    def wraps(wrapping, unwrapping, mechanisms):
        for kind in mechanisms:
            keys = load(secret(AES, 32), ENCRYPT=True, EXTRACTABLE=True, SENSITIVE=False)
            for i, j, first, second in directions():
                wrapped = first.wrap(kind, wrapping[i], keys[i])
                key = second.unwrap(kind, unwrapping[j], wrapped, CLASS=SECRET, KEY_TYPE=AES,
                                    ENCRYPT=True)
                expected = first.run("Encrypt", 0x1081, keys[i], bytes(16))
                assert second.run("Encrypt", 0x1081, key, bytes(16)) == expected, kind
                counts["exchanges"] += 1

    pss = [(kind, words(digest, mgf, salt)) for kind, digest, mgf in
           [(0x47, 0x255, 5), (0x43, 0x250, 2), (0x44, 0x260, 3), (0x45, 0x270, 4)]
           for salt in (0, rng.randrange(190), 190)]
    signer = [ours.create(**rsa[1], SIGN=True, SHA1_SIGN=True), soft.create(**rsa[1], SIGN=True)]
    signatures(signer, load(rsa[0], VERIFY=True), [6, 0x46, 0x40, 0x41, 0x42, *pss])
    ours.destroy(signer[0])
    for generation, parameters, kind in (EC_GEN, P256, 0x1041), (EDWARDS_GEN, ED25519, 0x1057):
        public, private = curve(generation, parameters)
        signatures(load(private, SIGN=True), load(public, VERIFY=True), [kind])
    keys = load(secret(GENERIC, 64), SIGN=True, VERIFY=True)
    signatures(keys, keys, [0x221, 0x256, 0x251, 0x261, 0x271])
    keys = load(secret(AES, 32), SIGN=True, VERIFY=True)
    signatures(keys, keys, [0x108A])
    keys = load(secret(AES, rng.choice([16, 24, 32])), ENCRYPT=True, DECRYPT=True)
    iv = rng.randbytes(16)
    sizes = [(12, 128)] + [(rng.randint(12, 64), 8 * rng.randint(12, 16)) for _ in range(4)]
    gcm = [(0x1087, words(rng.randbytes(size), size, 8 * size, iv, rng.randint(0, 16), tag))
           for size, tag in sizes]
    ctr = [(0x1086, words(bits) + iv[:12] + bytes(4)) for bits in (128, rng.randint(16, 127))]
    modes = [0x1081, (0x1082, iv), (0x1085, iv), *ctr, *gcm]
    ciphers(keys, keys, modes, [16, 4096, 70_000])
    keys = load(rsa[1], DECRYPT=True, ALLOWED_MECHANISMS=words(1, 9))
    ciphers(load(rsa[0], ENCRYPT=True), keys, [1, OAEP], [1, 100])
    ours.destroy(keys[0])
    for length in 16, 24, 32:
        keys = load(secret(AES, length), WRAP=True, UNWRAP=True)
        wraps(keys, keys, [0x2109, 0x210A])
    keys, point = load(curve(EC_GEN, P256)[1], DERIVE=True), curve(EC_GEN, P256)[0]["EC_POINT"]
    for length in 16, 24, 32:
        peer = rng.choice([point, point[2:]])
        kind = 0x1050, words(1, 0, 0, len(peer), peer)
        derived = [session.derive(kind, key, CLASS=SECRET, KEY_TYPE=AES, VALUE_LEN=length,
                                  ENCRYPT=True, DECRYPT=True)
                   for session, key in zip(sessions, keys)]
        ciphers(derived, derived, [0x1081], [16])
    wraps(load(rsa[0], WRAP=True), load(rsa[1], UNWRAP=True), [OAEP])


for _ in range(int(steps)):
    actions = [create, create, generate, generate_pair]
    if len(twins) > 20:
        actions = [destroy]
    if twins:
        actions += [change, change, change, copy, copy, search, search, destroy]
    rng.choice(actions)()
exchange()
print(dict(counts))
for summary, details in sorted(unexplained.items(), key=str):
    print("undocumented difference:", summary, re.sub(r"b(['\"]).{40,}?\1", "…", str(details)))
sys.exit(bool(unexplained))
