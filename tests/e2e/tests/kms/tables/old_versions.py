"""The setting `use-old-versions`, and the manual's rotation of a TUF root."""

import os
import re
from pathlib import Path

from securesystemslib.signer import Signer, VaultSigner
from tuf.api.metadata import Metadata, Root

from apis import Kms, Table, Transit, b64, outcome
from programs import ENGINES, Gateway, await_replicas, hsm, run_maintenance, run_out, timers, until

PAGE = (Path(__file__).parents[5] / "docs/kms-transit.md").read_text()
SECTION = PAGE.split("\n## Old versions\n")[1]
SETTING, RECIPE = re.findall(r"```\w+\n(.*?)```", SECTION, re.S)[:2]

gateway = Gateway(ENGINES + SETTING + "[transit-mounts.other]\n")
transit, kms, without = Transit(gateway), Kms(gateway), Transit(Gateway())
BAD, TEXT = "InvalidRequest", b64(b"text")


class OldVersions(Table):
    def test_a_tuf_root_is_rotated_as_in_the_manual(self):
        os.environ.update(VAULT_ADDR=gateway.url, VAULT_TOKEN=transit.key["secret"])
        transit.create_key("root", key_type="ed25519")
        uri, key = VaultSigner.import_("root")
        signer, trusted = Signer.from_priv_key_uri(uri, key), Metadata(Root())
        trusted.signed.add_key(key, "root")
        trusted.sign(signer)
        trusted.to_file("root.json")

        exec(RECIPE, {})

        new = Metadata.from_file("2.root.json")
        for root in [trusted, new]:
            root.signed.verify_delegate("root", new.signed_bytes, new.signatures)
        self.assertNotIn(key.keyid, new.signed.keys)
        self.assertRaisesRegex(Exception, "min_encryption_version is 2", signer.sign, b"again")

    def test_a_version_that_was_rotated_without_the_setting_never_signs(self):
        name = without.create("ed25519")
        without.rotate_key(name)
        transit.rotate_key(name)
        await_replicas()
        self.row("ok", transit.sign_data, name, TEXT, key_version=2)
        for client, number, reason in [(transit, 1, "permanently"), (without, 2, "does not have")]:
            client.read_key(name)
            with self.assertRaisesRegex(Exception, reason):
                client.sign_data(name, TEXT, key_version=number)

    def test_only_keys_of_the_mount_keep_their_usages(self):
        for mount, is_kept in [("transit", True), ("other", False)]:
            name = transit.create(mount_point=mount)
            key = kms.describe(f"alias/{name}" if is_kept else f"alias/other/{name}")["KeyId"]
            first = hsm(f"key info kms/{key}")["id"]
            kms.RotateKeyOnDemand(KeyId=key)
            await_replicas()
            self.assertEqual("'encrypt'" in str(hsm(f"key info id:{first}")), is_kept)

    def test_a_gateway_never_defaults_to_an_excluded_version(self):
        name, second = transit.create(), Transit(Gateway(ENGINES + SETTING))
        await_replicas()
        self.assertEqual(second.seal(name)[:9], "vault:v1:")
        transit.rotate_key(name)
        transit.update_key_configuration(name, min_encryption_version=2)
        until(lambda: outcome(second.seal, name, key_version=1) == BAD)
        self.assertEqual(second.seal(name)[:9], "vault:v2:")

    def test_a_trim_removes_the_usages_in_the_engines(self):
        name = transit.create("ed25519")
        key = kms.describe(f"alias/{name}")["KeyId"]
        first = hsm(f"key info kms/{key}")["id"]
        transit.rotate_key(name)
        transit(f"keys/{name}/config", min_decryption_version=2, min_encryption_version=2)
        transit.trim_key(name, 2)
        run_maintenance()
        self.assertIn("'sign'", str(hsm(f"key info id:{first}")))
        run_out(*timers(key))
        run_maintenance("+8d")
        await_replicas()
        self.assertNotIn("'sign'", str(hsm(f"key info id:{first}")))
