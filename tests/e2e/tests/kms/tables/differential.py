"""Sends generated Transit requests to the gateway and to OpenBao, and compares the responses.

The status, the shape of the body and all deterministic values must agree, unless a rule in
`DIFFERENCES` applies. `HSM_TEST_SEED` selects other requests.
"""

import collections
import hashlib
import json
import os
import random
from dataclasses import dataclass, field
from pathlib import Path

import openbao
from apis import Table, b64
from programs import ENGINES, Gateway, access_key

SEED = os.environ.get("HSM_TEST_SEED", "1")
PAGE = (Path(__file__).parents[5] / "docs/kms-transit.md").read_text()

rng = random.Random(SEED)
MOUNTS = "[transit-mounts.transit]\nuse-old-versions = true\n[transit-mounts.'team/a']\n"
ours, theirs = servers = [
    openbao.Server(Gateway(ENGINES + MOUNTS, log="info").url, access_key("transit")["secret"]),
    openbao.start(),
]
theirs.request("POST", "sys/mounts/team/a", {"type": "transit"})

TEXT, CONTEXT, OTHER = b64(b"text"), b64(b"tenant"), b64(b"other")
HASHES = [f"sha{family}-{bits}" for family in (2, 3) for bits in (224, 256, 384, 512)]
TRUE, FALSE = [True, "true", "True", "TRUE", "t", 1, "1"], [False, "false", "F", 0, "0", ""]
FLAGS = TRUE + FALSE + ["yes", 2, None, []]
PERIODS = [
    0,
    "0",
    "",
    3600,
    "7200",
    "24h",
    "1h30m",
    "1.5h",
    "720h0m0s",
    "30d",
    "30m",
    "1w",
    -1,
    "x",
]
VERSIONS = [0, "0", "", 2, "2", "0x2", None, False, 1, 3, -1, "two", 1.5, [2]]
KEYS = {
    "aes": {},
    "derived": {"derived": True},
    "ed25519": {"type": "ed25519"},
    "ecdsa": {"type": "ecdsa-p256"},
    "rsa-sign": {"type": "rsa-2048"},
    "rsa-encrypt": {"type": "rsa-2048", "usage": "encrypt"},
    "hmac": {"type": "hmac", "key_size": 32},
}

# Fields whose values are random, or name the server.
VARYING = set(
    "request_id ciphertext signature hmac random_bytes public_key creation_time error "
    "accessor uuid running_plugin_version".split()
)

Response = collections.namedtuple("Response", "status shape reply")


@dataclass
class Request:
    """A request below the mount `transit`, or with a leading slash, below `/v1`."""

    path: str
    body: dict = None
    method: str = "POST"
    headers: dict = field(default_factory=dict)

    def under(self, *prefixes):
        return self.path.startswith(prefixes)


def resolved(value, server):
    """Replaces each function by its result: a ciphertext or a signature of that server."""
    if isinstance(value, dict):
        return {name: resolved(item, server) for name, item in value.items()}
    if isinstance(value, list):
        return [resolved(item, server) for item in value]
    return value(server) if callable(value) else value


def shape(value, name=""):
    if name == "errors":
        return True
    if isinstance(value, dict):
        return {key: shape(item, key) for key, item in value.items()}
    if isinstance(value, list):
        return [shape(item, name) for item in value]
    return type(value).__name__ if name in VARYING or name.isdigit() else value


def some(probability=0.25, **choices):
    """Picks a value for some of the parameters."""
    return {
        name: rng.choice(values) for name, values in choices.items() if rng.random() < probability
    }


def single_or_batch(path, make_input, **shared):
    body = some(**shared) | some(0.08, unknown=["x", 1, False])
    if rng.random() < 0.7:
        return Request(path, make_input() | body, rng.choice(["POST", "PUT"]))
    inputs = [make_input() | some(reference=["r"], extra=[1]) for _ in range(rng.randint(0, 3))]
    body |= some(0.2, partial_failure_response_code=[207, "200"])
    if path.startswith(("encrypt", "decrypt", "rewrap")):
        body |= some(0.15, key_version=[2, 7], context=[CONTEXT], associated_data=[OTHER])
    return Request(path, body | {"batch_input": inputs})


def cipher_request():
    name = rng.choice(["aes"] * 4 + ["derived"] * 4 + ["rsa-encrypt", "ed25519", "rsa-sign"])
    context = some(0.9 if name == "derived" else 0.3, context=[CONTEXT])
    operation = rng.choice(["encrypt", "decrypt", "rewrap", "datakey/plaintext", "datakey/wrapped"])
    if operation.startswith("datakey"):
        more = some(bits=[128, "256", 512, 64, "", "x"], key_version=VERSIONS)
        return Request(f"{operation}/{name}", context | more)

    def plain():
        texts = [TEXT] * 8 + ["", "dGV4\ndA==", "dGV4dA", "!", 1234, None]
        return (
            {"plaintext": rng.choice(texts)}
            | context
            | some(0.15, key_version=VERSIONS, associated_data=[OTHER, "", "!"])
            | some(0.03, nonce=[b64(bytes(12)), ""], context=[OTHER, "", "!"])
        )

    def sealed():
        source = name if name in ("derived", "rsa-encrypt") else "aes"
        made_with = {"context": CONTEXT} if source == "derived" else context
        if source != "rsa-encrypt" and operation == "decrypt":
            made_with = made_with | some(associated_data=[OTHER])

        def valid(server):
            return server(f"encrypt/{source}", plaintext=TEXT, **made_with)["ciphertext"]

        wrong = [
            "",
            "x",
            "vault:v9:" + TEXT,
            "vault:v1:" + b64(bytes(40)),
            "vault:v1:!",
            "vault:v1",
        ]
        return (
            {"ciphertext": rng.choice([valid] * 18 + wrong)}
            | made_with
            | some(0.08, context=[OTHER, ""], key_version=VERSIONS)
        )

    return single_or_batch(f"{operation}/{name}", plain if operation == "encrypt" else sealed)


def signature_request():
    name = rng.choice(["ed25519", "ecdsa", "rsa-sign"] * 4 + ["aes", "rsa-encrypt", "missing"])
    options = some(
        hash_algorithm=HASHES + ["", "sha1", "md5"],
        signature_algorithm=["pss", "pkcs1v15", ""],
        marshaling_algorithm=["asn1", "jws"],
        salt_length=["auto", "hash", "HASH", 0, "0", -1, "-1", 32, "32", 20, "1", 999, -2, "x"],
    ) | some(0.1, algorithm=HASHES, prehashed=FLAGS, context=[CONTEXT])
    data = TEXT
    if options.get("prehashed") in TRUE:
        function = options.get("hash_algorithm") or options.get("algorithm", "sha2-256")
        data = b64(hashlib.new(function.replace("2-", "").replace("-", "_"), b"text").digest())

    def signature(server):
        status, reply = server.request("POST", f"transit/sign/{name}", options | {"input": data})
        return reply["data"]["signature"] if status == 200 else "vault:v1:" + TEXT

    def signed():
        proof = rng.choice([signature] * 8 + ["vault:v9:" + TEXT, "x"])
        return {"input": data, "signature": proof} | some(0.1, input=[OTHER, "!"])

    if rng.random() < 0.5:
        request = single_or_batch(f"verify/{name}", signed, key_version=[2])
    else:
        inputs = [{"input": data}] * 10 + [{"input": "!"}, {}]
        request = single_or_batch(f"sign/{name}", lambda: rng.choice(inputs), key_version=VERSIONS)
    request.body |= options
    return request


def hmac_request():
    name = rng.choice(list(KEYS))
    suffix = rng.choice([""] * 4 + ["/sha2-512", "/sha3-256", "/sha1", "/md5"])

    def mac(server):
        status, reply = server.request("POST", f"transit/hmac/{name}{suffix}", {"input": TEXT})
        return reply["data"]["hmac"] if status == 200 else "vault:v1:" + TEXT

    def authenticated():
        return {
            "input": rng.choice([TEXT, TEXT, OTHER, "!"]),
            "hmac": rng.choice([mac] * 5 + ["x"]),
        }

    if rng.random() < 0.5:
        return single_or_batch(f"verify/{name}{suffix}", authenticated, prehashed=[False, True])
    inputs = [{"input": TEXT}] * 6 + [{"input": ""}, {"input": "!"}, {}]
    path = f"hmac/{name}{suffix}"
    return single_or_batch(path, lambda: rng.choice(inputs), algorithm=HASHES, key_version=VERSIONS)


def keyless_request():
    formats = ["hex", "base64", "binary"]
    if rng.random() < 0.5:
        suffix = rng.choice(
            ["", "", "/16", "/0", "/platform", "/all/5000", "/131073", "/x", "/x/1"]
        )
        return Request("random" + suffix, some(0.4, bytes=[1, "64", 0, -1, "x"], format=formats))
    suffix = rng.choice(["", "", "/sha2-512", "/sha3-224", "/sha1"])
    body = some(0.9, input=[TEXT, TEXT, "", "!"]) | some(algorithm=HASHES + ["md5"], format=formats)
    return Request("hash" + suffix, body)


def read_request():
    name = rng.choice([*KEYS, "missing"])
    version = rng.choice(["", "/1", "/latest", "/v2", "/9", "?format=pem", "?format=der"])
    listing = rng.choice(["True", "true", "1", "true&limit=2", "true&after=ecdsa&limit=2"])
    namespace = some(**{"X-Vault-Namespace": ["root", "root/", "/", ""]})
    return rng.choice(
        [
            Request(f"keys/{name}", None, "GET", namespace),
            Request(f"export/public-key/{name}{version}", None, "GET"),
            Request(f"keys?list={listing}", None, "GET"),
            Request("keys/", None, "LIST"),
            Request(f"encrypt/{name}", None, "GET"),
            Request(f"nothing/{name}", {}),
            Request(f"export/hmac-key/{name}", None, "GET"),
        ]
    )


def mount_request():
    mount = rng.choice(["transit", "transit", "team/a", "none"])
    inside = rng.choice(["", "/", "/keys/aes"])
    method = rng.choice(["GET", "GET", "POST", "PUT", "DELETE"])

    def write(**choices):
        return some(0.7, **choices) if method.startswith("P") else None

    return rng.choice(
        [
            Request("/sys/mounts", None, "GET"),
            Request(f"/sys/mounts/{mount}{rng.choice(['', '/', '/tune'])}", None, "GET"),
            Request("/sys/mounts/transit", {"type": "transit"}),
            Request("/sys/mounts/transit/tune", {}),
            Request("/sys/internal/ui/mounts", None, "GET"),
            Request(f"/sys/internal/ui/mounts/{mount}{inside}", None, "GET"),
            Request(f"/{mount}/cache-config", write(size=[0, "0", "", 5, -1, "x"]), method),
            Request(f"/{mount}/config/keys", write(disable_upsert=FALSE + ["yes", []]), method),
        ]
    )


# Paths with the capabilities that a token needs there, and the actions that grant the same here.
GRANTS = [
    ("encrypt/NAME", ["update"], "Encrypt"),
    ("decrypt/NAME", ["update"], "Decrypt"),
    ("rewrap/NAME", ["update"], "ReEncryptFrom,ReEncryptTo"),
    ("datakey/plaintext/NAME", ["update"], "GenerateDataKey"),
    ("datakey/wrapped/NAME", ["update"], "GenerateDataKeyWithoutPlaintext"),
    ("sign/NAME", ["update"], "Sign"),
    ("verify/NAME", ["update"], "Verify"),
    ("hmac/NAME", ["update"], "GenerateMac"),
    ("keys/NAME", ["read"], "DescribeKey"),
    ("keys/NAME", ["delete"], "DeleteAlias,ScheduleKeyDeletion"),
    ("keys/NAME", ["create", "update"], "CreateKey,CreateAlias"),
    ("keys/NAME/rotate", ["update"], "RotateKeyOnDemand"),
    ("keys/", ["list"], "ListAliases"),
    ("random", ["update"], "GenerateRandom"),
]


def restricted_tokens(name):
    """Returns a client of each server with the same random permissions for the key `name`."""
    grants, policy = rng.sample(GRANTS, 7), collections.defaultdict(list)
    for path, capabilities, _ in grants:
        policy[path.replace("NAME", name)] += capabilities
    if "create" in policy.get(f"keys/{name}", []) and f"encrypt/{name}" in policy:
        policy[f"encrypt/{name}"].append("create")
    rules = {f"transit/{path}": {"capabilities": granted} for path, granted in policy.items()}
    theirs.request("PUT", f"sys/policies/acl/{name}", {"policy": json.dumps({"path": rules})})
    token = theirs.request("POST", "auth/token/create", {"policies": [name]})[1]["auth"]
    key = access_key("transit", ",".join(actions for *_, actions in grants), f"alias/{name}")
    return [
        openbao.Server(ours.url, key["secret"]),
        openbao.Server(theirs.url, token["client_token"]),
    ]


def capabilities_request(name):
    paths = [
        "transit/" + rng.choice(GRANTS)[0].replace("NAME", rng.choice([name] * 4 + ["other"]))
        for _ in range(rng.randint(1, 4))
    ] + rng.choice([[]] * 8 + [["none/keys/a"], [""]])
    bodies = [{"paths": paths}] * 4 + [{"paths": ",".join(paths)}, {"path": paths[0]}, {}]
    return Request("/sys/capabilities-self", rng.choice(bodies), rng.choice(["POST"] * 9 + ["GET"]))


def life_of_a_key(name):
    """Yields requests that change one new key."""
    types = ["aes256-gcm96"] * 3 + ["ed25519", "ecdsa-p384", "chacha20-poly1305", "rot13"]
    if rng.random() < 0.2:
        yield Request(f"encrypt/{name}", {"plaintext": TEXT} | some(0.5, context=[CONTEXT]))
    else:
        body = some(0.4, type=types, derived=FLAGS, auto_rotate_period=PERIODS)
        yield Request(f"keys/{name}", body | some(0.1, exportable=FLAGS, key_size=[0, 32]))
    for _ in range(10):
        numbers = [0, 1, 2, "2", 2, 3, "", -1, 9]
        settings = some(
            0.4,
            deletion_allowed=FLAGS,
            min_decryption_version=numbers,
            min_encryption_version=numbers,
        ) | some(0.2, auto_rotate_period=PERIODS)
        version = {"key_version": rng.choice([1, 1, 2])}
        yield rng.choice(
            [Request(f"keys/{name}/rotate", some(0.1, unknown=[1]))] * 4
            + [Request(f"keys/{name}/config", settings)] * 5
            + [Request(f"keys/{name}/trim", some(0.9, min_available_version=[1, 2, "2", 9]))] * 2
            + [Request(f"encrypt/{name}", {"plaintext": TEXT, "context": CONTEXT} | version)] * 2
            + [Request(f"sign/{name}", {"input": TEXT} | version)] * 2
            + [
                Request(f"keys/{name}", None, "DELETE"),
                Request(f"keys/{name}", some(0.5, type=types)),
            ]
        )


def we_say(*phrases):
    """A rule for requests, or inputs of a batch, that the gateway refuses for one reason."""
    return lambda request, our, their: any(phrase in str(our.reply) for phrase in phrases)


def either(*rules):
    return lambda *arguments: any(rule(*arguments) for rule in rules)


def has_batch_error(response):
    return "'error':" in str(response.reply)


def verifies_own_sha1_signature(request, our, their):
    """The gateway has made no signature for this request to verify."""
    options = request.body or {}
    is_sha1 = (options.get("hash_algorithm") or options.get("algorithm")) == "sha1"
    return request.under("verify") and is_sha1 and our.status < 500


def omits_the_context(request, our, their):
    if not request.under("decrypt/aes", "rewrap/aes"):
        return False
    return "message authentication failed" in str(our.reply) and "context" in str(request.body)


def keeps_a_setting(request, our, their):
    is_null = (request.body or {}).get("deletion_allowed", False) is None
    return is_null and our.status == their.status == 200 and our.shape["data"]["deletion_allowed"]


def is_batch_difference(request, our, their):
    body = request.body or {}
    if "batch_input" not in body or our.status >= 500:
        return False
    if their.status == 500:
        return "failed to parse batch input" in str(their.reply)
    if "errors" in our.reply:
        results = (their.reply.get("data") or {}).get("batch_results", [{}])
        is_version = "key_version must be" in str(our.reply)
        return all("error" in item for item in results) or is_version
    chose_status = str(our.status) == str(body.get("partial_failure_response_code"))
    is_stricter = our.status == 400 and (request.under("rewrap") or "non-AEAD" in str(their.reply))
    return our.shape == their.shape and has_batch_error(our) and (chose_status or is_stricter)


# Each name begins a row of "Differences from Vault" in docs/kms-transit.md.
DIFFERENCES = {
    "Invalid requests": lambda request, our, their: (
        (our.status, their.status) in [(400, 500), (405, 403)]
    ),
    "Weaker protection": either(
        we_say("nonce is not", "exportable is not", "with sha1 is not", "with ed25519 is not"),
        we_say("associated_data must be in each", "associated_data with an RSA key"),
        we_say("context must be in each"),
        verifies_own_sha1_signature,
    ),
    "Secret keys": lambda request, our, their: request.under("export/hmac") and our.status == 404,
    "Context": either(omits_the_context, we_say("derived with")),
    "RSA usage": we_say("is an RSA key that can't"),
    "Key types": we_say("chacha20-poly1305 is not offered"),
    "Existing keys": we_say("or one with another type"),
    "Missing input": either(we_say("input is missing", "plaintext is missing"), keeps_a_setting),
    "Batches": is_batch_difference,
    "Mount settings": lambda request, our, their: (
        (request.method, request.path, our.status)
        in [("POST", "/sys/mounts/transit", 204), ("POST", "/sys/mounts/transit/tune", 405)]
    ),
}


def comparable(request, reply):
    """Returns the shape of a body, without the fields that are documented to differ."""
    body = shape(reply) or {}
    data = body.get("data") or {}
    if request.under("datakey") and "plaintext" in data:
        data["plaintext"] = len(data["plaintext"])
    if "errors" not in body:
        ignored = str(reply and reply["warnings"]).partition("unrecognized parameters")[2]
        has_failed = request.under("encrypt", "decrypt") and "'error':" in str(reply)
        body["warnings"] = "unknown" in ignored and not has_failed
    for item in data.get("batch_results", []) if request.under("verify") else []:
        item.setdefault("valid", False)
    # OpenBao has more mounts. For the other fields, see "Mount settings".
    for fields in [body, data, data.get("secret", {})] if request.under("/sys") else []:
        for name in ["cubbyhole/", "identity/", "sys/", "auth"]:
            fields.pop(name, None)
        for name in {"default_lease_ttl", "max_lease_ttl"} & set(fields):
            fields[name] = type(fields[name])
    # See "Context", "RSA usage" and "Key types".
    data.pop("kdf", None)
    differing = {
        "ed25519": ["supports_derivation"],
        "rsa-2048": ["supports_encryption", "supports_decryption", "supports_signing"],
        "hmac": ["keys"],
    }
    for name in differing.get(data.get("type"), []):
        data.pop(name, None)
    return body


class Differential(Table):
    def setUp(self):
        rng.seed(SEED)
        self.counts, self.unexplained = collections.Counter(), []

    def compare(self, request, servers=servers):
        """Returns whether both servers have answered alike."""
        responses = []
        for server in servers:
            body = resolved(request.body, server)
            path = request.path[1:] if request.under("/") else f"transit/{request.path}"
            status, reply = server.request(request.method, path, body, request.headers)
            responses.append(Response(status, comparable(request, reply), reply or {}))
        our, their = responses
        if (our.status, our.shape) == (their.status, their.shape):
            self.counts["agreed" if our.status < 300 else "refused by both"] += 1
            return True
        rule = next((name for name, rule in DIFFERENCES.items() if rule(request, our, their)), None)
        self.counts[rule] += 1
        if not rule:
            self.unexplained.append(f"{request}\n  gateway {our[::2]}\n  OpenBao {their[::2]}")
        return False

    def test_generated_requests(self):
        for server in servers:
            for name, parameters in KEYS.items():
                server(f"keys/{name}", **parameters)
                server(f"keys/{name}/rotate")
        kinds = [cipher_request, signature_request, hmac_request, keyless_request, read_request]
        for _ in range(1200):
            self.compare(rng.choices(kinds, [4, 3, 1, 1, 1])[0]())
        for number in range(50):
            # After a difference the two keys are no longer in the same state.
            all(self.compare(request) for request in life_of_a_key(f"key-{number}"))
        self.check(agreed=500)

    def test_generated_requests_around_a_mount(self):
        for _ in range(150):
            self.compare(mount_request())
        for name in ["first", "second", "third", "absent"]:
            for server in servers if name != "absent" else []:
                server(f"keys/{name}")
            clients = restricted_tokens(name)
            for _ in range(25):
                self.compare(capabilities_request(name), clients)
        self.check(agreed=120)

    def check(self, agreed):
        print(dict(self.counts))
        self.assertFalse(self.unexplained[:1], f"seed {SEED}:\n" + "\n".join(self.unexplained))
        self.assertGreater(self.counts["agreed"], agreed)

    def test_each_difference_is_documented(self):
        for name in DIFFERENCES:
            self.assertIn(f"\n| {name} |", PAGE)

    def test_status_and_token_fields(self):
        # These describe OpenBao's build.
        absent = {"commit_date"}
        _, child = theirs.request("POST", "auth/token/create", {"ttl": "1h"})
        renewable = openbao.Server(theirs.url, child["auth"]["client_token"])
        anonymous = [openbao.Server(server.url, "") for server in servers]
        for pair, method, path, part in [
            *[
                (anonymous, "GET", f"sys/{name}", None)
                for name in ["health", "seal-status", "init"]
            ],
            (anonymous, "GET", "sys/leader", None),
            ([ours, renewable], "GET", "auth/token/lookup-self", "data"),
            ([ours, renewable], "POST", "auth/token/renew-self", "auth"),
        ]:
            (status, our), (_, their) = [server.request(method, path) for server in pair]
            our, their = (our[part], their[part]) if part else (our, their)
            self.assertEqual((status, set(their) - absent - set(our)), (200, set()), path)
            for name in set(their) - absent - {"expire_time"}:
                self.assertIs(type(our[name]), type(their[name]), name)
