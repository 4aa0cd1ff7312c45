"""`hsm kms key import-vault`, with keys and data from a real OpenBao."""

import json
from pathlib import Path

import openbao
from apis import Kms, Table, Transit, b64, raw
from programs import Gateway, await_replicas, hsm, run, unique

gateway = Gateway()
bao, transit, kms = openbao.start(), Transit(gateway), Kms(gateway)
BAD, TEXT, CONTEXT = "InvalidRequest", b64(b"text"), b64(b"tenant")


def create(**parameters):
    name = unique()
    bao(f"keys/{name}", exportable=True, **parameters)
    return name


def save(path, encoding="utf-8"):
    file = Path(unique())
    file.touch(0o600)
    file.write_text(json.dumps(bao.request("GET", f"transit/{path}")[1], indent=2), encoding)
    return file


def command(name, kind="encryption-key", encoding="utf-8", **changed):
    files = {
        "info": f"keys/{name}",
        "keys": f"export/{kind}/{name}",
        "hmac-keys": f"export/hmac-key/{name}",
    }
    options = [f"--{option} {save(path, encoding)}" for option, path in (files | changed).items()]
    return "kms key import-vault " + " ".join(options)


def move(name, kind="encryption-key", more="", **options):
    imported = hsm(f"{command(name, kind, **options)} {more}")
    await_replicas()
    return imported


def in_three_versions(name, path, **fields):
    """Returns OpenBao's response in each version of a key."""
    results = [bao(f"{path}/{name}", **fields)]
    for _ in range(2):
        bao(f"keys/{name}/rotate")
        results.append(bao(f"{path}/{name}", **fields))
    return results


class Migration(Table):
    def test_ciphertexts_decrypt_and_rewrap(self):
        for settings, fields, more in [
            ({}, {}, ""),
            ({}, {"associated_data": TEXT, "context": CONTEXT}, ""),
            ({"derived": True}, {"associated_data": TEXT, "context": CONTEXT}, ""),
            ({"type": "rsa-2048"}, {}, "--usage encrypt"),
        ]:
            name = create(**settings)
            old = in_three_versions(name, "encrypt", plaintext=TEXT, **fields)
            old = [result["ciphertext"] for result in old]
            move(name, more=more)
            # The import has added a version to a derived key.
            newest = 4 if "derived" in settings else 3
            for version in [newest, newest + 1, newest + 2]:
                for ciphertext in old:
                    self.assertEqual(transit.open(name, ciphertext, **fields), b"text")
                    new = transit(f"rewrap/{name}", ciphertext=ciphertext, **fields)["ciphertext"]
                    self.assertEqual(new[:9], f"vault:v{version}:")
                    self.assertEqual(transit.open(name, new, **fields), b"text")
                    if fields:
                        self.row(BAD, transit.open, name, ciphertext, context=CONTEXT)
                if version == 3:
                    back = bao(f"decrypt/{name}", ciphertext=new, **fields)
                    self.assertEqual(back["plaintext"], TEXT)
                old.append(new)
                transit.rotate_key(name)
            if fields:
                # OpenBao ignores the context of a key that is not derived.
                expected, other = BAD if settings else "ok", fields | {"context": TEXT}
                for ciphertext in old:
                    self.row(expected, transit.open, name, ciphertext, **other)

    def test_signatures_and_hmacs_verify(self):
        for kind in ["ed25519", "ecdsa-p256", "ecdsa-p521", "rsa-2048"]:
            name = create(type=kind)
            signatures = in_three_versions(name, "sign", input=TEXT)
            macs = [bao(f"hmac/{name}", input=TEXT, key_version=number) for number in (1, 3)]
            sha3 = {"hash_algorithm": "sha3-256"}
            proofs = signatures + macs + [bao(f"sign/{name}", input=TEXT, **sha3) | sha3]
            move(name, "signing-key", "--usage sign" if "rsa" in kind else "", encoding="utf-16")
            for proof in proofs:
                self.assertTrue(transit(f"verify/{name}", input=TEXT, **proof)["valid"], proof)
            for options in [{}, sha3, {"salt_length": 20}, {"hash_algorithm": "sha2-224"}]:
                signed = transit(f"sign/{name}", input=TEXT, **options)
                self.assertTrue(bao(f"verify/{name}", input=TEXT, **signed, **options)["valid"])
        name = create(type="hmac", key_size=64)
        macs = in_three_versions(name, "hmac", input=TEXT)
        move(name, "hmac-key", encoding="utf-8-sig")
        self.assertEqual(transit(f"hmac/{name}", input=TEXT), macs[2])
        self.assertTrue(transit(f"verify/{name}", input=TEXT, **macs[0])["valid"])

    def test_numbers_and_settings_are_kept(self):
        name = create(auto_rotate_period="48h")
        old = [
            result["ciphertext"] for result in in_three_versions(name, "encrypt", plaintext=TEXT)
        ]
        settings = {"min_decryption_version": 2, "min_encryption_version": 3}
        bao(f"keys/{name}/config", deletion_allowed=True, **settings)
        result = run(f"hsm {command(name)} --alias alias/renamed")
        self.assertIn("did not export the versions below 2", result.stderr)
        await_replicas()
        settings |= {"deletion_allowed": True, "auto_rotate_period": 172800, "latest_version": 3}
        read = transit.read_key("renamed")
        self.assertEqual((read | settings, list(read["keys"])), (read, ["2", "3"]))
        for expected, ciphertext in zip([BAD, "ok", "ok"], old):
            self.row(expected, transit.open, "renamed", ciphertext)
        self.row(BAD, transit.update_key_configuration, "renamed", min_decryption_version=1)
        self.assertEqual(kms.open(kms.seal("alias/renamed")), b"text")

    def test_vaults_format_opens_no_ciphertext_of_the_kms_api(self):
        name = create()
        move(name)
        blob = kms.seal(f"alias/{name}")
        aad = b64(b"\xff\xffkms\0" + blob[:33])
        # OpenBao has the key, and shows that this is the right data.
        fields = {"ciphertext": f"vault:v1:{b64(blob[33:])}", "associated_data": aad}
        self.assertEqual(raw(bao(f"decrypt/{name}", **fields)["plaintext"]), b"text")
        self.row(BAD, transit, f"decrypt/{name}", **fields)
        self.row(BAD, transit, f"rewrap/{name}", **fields)
        self.row(BAD, transit.seal, name, associated_data=aad)

    def test_mistakes_import_nothing(self):
        name, taken, pair = create(), create(), create(type="ed25519")
        bao(f"keys/{name}/rotate")
        move(taken)
        move(pair, "signing-key")
        before = hsm("key list")
        secret = bao(f"export/encryption-key/{name}", "GET")["keys"]["1"]
        for line, expected in [
            (command(taken), "another key has this alias"),
            (command(pair, "signing-key") + " --alias alias/again", "already has this key"),
            (command(pair, "public-key"), "not a secret or private"),
            (command(name, keys=f"export/encryption-key/{taken}"), "another key"),
            (command(name, keys=f"export/encryption-key/{name}/2"), "versions 1 to 2"),
            (command(name, "hmac-key"), "same keys as --keys"),
            (command(name, info=f"export/encryption-key/{name}"), "transit/keys/NAME"),
            (command(name, keys=f"keys/{name}"), "transit/export/KIND/NAME"),
            (command(name) + " --usage sign", "only for RSA"),
            (command(create(type="rsa-2048")), "needs --usage"),
            (command(create(type="chacha20-poly1305")), "the type chacha20-poly1305"),
            (command(create(derived=True, convergent_encryption=True)), "convergent"),
        ]:
            with self.subTest(expected):
                result = run(f"hsm {line}")
                self.assertNotEqual(result.returncode, 0)
                self.assertIn(expected, result.stderr)
                self.assertNotIn(secret, result.stderr)
        labels = [{key["label"] for key in keys["keys"]} for keys in (before, hsm("key list"))]
        self.assertEqual(labels[1] - labels[0] - {"kms/health"}, set())
