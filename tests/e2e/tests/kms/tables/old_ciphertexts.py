"""Ciphertexts of all three APIs stay readable. A backup is restored between the two classes."""

import json
from pathlib import Path

from apis import Kms, Table, Transit, Xks, b64, raw
from programs import Gateway, await_replicas, external_key, hsm, run_maintenance

KEPT = Path("kept.json")


class Reader(Table):
    def opens_all(self, gateway):
        keys, label, name, rows = json.loads(KEPT.read_text())
        kms, xks, transit = (api(gateway, key) for api, key in zip([Kms, Xks, Transit], keys))
        self.assertEqual(len(rows), 11)
        for number, (blob, sealed, text) in enumerate(rows):
            opened = [kms.open(raw(blob), a="b"), xks.open(label, sealed), transit.open(name, text)]
            self.assertEqual(opened, [bytes([number])] * 3)


class Rotated(Reader):
    def test_ten_times(self):
        first, second = Gateway(), Gateway()
        kms, xks, transit = clients = Kms(first), Xks(first), Transit(first)
        key, label, name, rows = kms.create(), external_key(), transit.create(), []
        # The second gateway caches the first versions, and is not notified of later ones.
        Kms(second).seal(key)
        Xks(second).seal(label)
        Transit(second).seal(name)
        for number in range(11):
            if number:
                kms.RotateKeyOnDemand(KeyId=key)
                hsm(f"key rotate --keep {label}")
                await_replicas()
                transit.rotate_key(name)
            text = bytes([number])
            blob = b64(kms.seal(key, text, a="b"))
            rows.append([blob, xks.seal(label, text), transit.seal(name, text)])
        versions = [(a[:44], b["ciphertextMetadata"], c.split(":")[1]) for a, b, c in rows]
        self.assertEqual([len(set(of_api)) for of_api in zip(*versions)], [11] * 3)
        KEPT.write_text(json.dumps([[client.key for client in clients], label, name, rows]))
        self.opens_all(first)
        self.opens_all(second)
        transit(f"keys/{name}/config", min_decryption_version=2, min_encryption_version=2)
        transit.trim_key(name, 2)
        run_maintenance()


class Restored(Reader):
    def test_in_other_engines(self):
        hsm("--user kmsuser --password-file kmsuser login")
        # The pending trim is overdue by this clock, but can still be undone.
        run_maintenance("+8d")
        name, gateway = json.loads(KEPT.read_text())[2], Gateway()
        hsm(f"kms key cancel-trim {Kms(gateway).describe(f'alias/{name}')['KeyId']}")
        await_replicas()
        Transit(gateway)(f"keys/{name}/config", min_decryption_version=1)
        self.opens_all(gateway)
