"""Aliases, tags, pages, rotation and deletion, by one gateway and by two at once."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

from apis import ARN, Kms, Table, Transit, outcome
from programs import Gateway, await_replicas, hsm, run, unique, until

gateways = [Gateway(), Gateway()]
kms, second = both = [Kms(gateway) for gateway in gateways]


def tags(names, value=""):
    return [{"TagKey": name, "TagValue": value} for name in names]


def in_parallel(count, action, clients=both):
    """Calls `action` with a client of either gateway and a number."""
    with ThreadPoolExecutor(8) as threads:
        return list(threads.map(lambda number: action(clients[number % 2], number), range(count)))


class Management(Table):
    def test_the_calls_of_terraforms_aws_kms_key(self):
        policy = json.loads(kms.GetKeyPolicy(KeyId=kms.create())["Policy"])
        first, then = json.dumps(policy, indent=2), json.dumps(policy | {"Id": "then"})
        key = kms.create(
            BypassPolicyLockoutSafetyCheck=False,
            CustomerMasterKeySpec="SYMMETRIC_DEFAULT",
            KeyUsage="ENCRYPT_DECRYPT",
            MultiRegion=False,
            Description="für 鍵",
            Policy=first,
            Tags=tags("ab"),
        )

        def read():
            """Reads through the other gateway, as behind a load balancer."""
            rotation = second.GetKeyRotationStatus(KeyId=key)
            return [
                second.describe(key)["Description"],
                second.GetKeyPolicy(KeyId=key, PolicyName="default")["Policy"],
                rotation["KeyRotationEnabled"] and rotation["RotationPeriodInDays"],
                second.ListResourceTags(KeyId=key)["Tags"],
            ]

        kms.EnableKeyRotation(KeyId=key, RotationPeriodInDays=91)
        self.assertEqual(read(), ["für 鍵", first, 91, tags("ab")])
        kms.UpdateKeyDescription(KeyId=key, Description="")
        kms.PutKeyPolicy(KeyId=key, PolicyName="default", Policy=then)
        kms.DisableKeyRotation(KeyId=key)
        kms.UntagResource(KeyId=key, TagKeys=["a", "none"])
        kms.TagResource(KeyId=key, Tags=tags("bc", "007"))
        self.assertEqual(read(), ["", then, False, tags("bc", "007")])
        kms.DisableKey(KeyId=key)
        date = kms.ScheduleKeyDeletion(KeyId=key, PendingWindowInDays=7)["DeletionDate"]
        now = second.describe(key)
        self.assertEqual((now["KeyState"], now["DeletionDate"]), ("PendingDeletion", date))
        self.assertEqual((date - now["CreationDate"]) // timedelta(hours=1), 7 * 24)

    def test_aliases(self):
        key, other = kms.create(), kms.create()
        mac = kms.create(KeySpec="HMAC_256", KeyUsage="GENERATE_VERIFY_MAC")
        for name in ["alias/a/B_c-1", "alias/" + "n" * 250]:
            for expected, operation, target, then in [
                ("NotFound", "UpdateAlias", key, None),
                ("ok", "CreateAlias", key, key),
                ("AlreadyExists", "CreateAlias", key, key),
                ("AlreadyExists", "CreateAlias", other, key),
                ("Validation", "UpdateAlias", mac, key),
                ("Validation", "UpdateAlias", name, key),
                ("ok", "UpdateAlias", other, other),
                ("ok", "DeleteAlias", None, None),
                ("NotFound", "DeleteAlias", None, None),
                ("ok", "CreateAlias", mac, mac),
            ]:
                target = {"TargetKeyId": target} if target else {}
                self.row(expected, kms, operation, AliasName=name, **target)
                if then:
                    self.assertEqual(second.describe(ARN + name)["KeyId"], then)
                else:
                    self.row("NotFound", second.describe, name)
        for name in ["plain", "alias/a b", "alias/" + "n" * 251]:
            self.row("Validation", kms.CreateAlias, AliasName=name, TargetKeyId=key)
        for name in ["alias/", "alias/aws/s3", "alias/a:b"]:
            self.row("InvalidAliasName", kms.CreateAlias, AliasName=name, TargetKeyId=key)

    def test_pages(self):
        key = kms.create(Tags=tags("abcä鍵😀"))
        for _ in range(6):
            kms.name(key)
            kms.name(kms.create())
            kms.RotateKeyOnDemand(KeyId=key)
        for operation, field, parameters in [
            ("list_keys", "Keys", {}),
            ("list_aliases", "Aliases", {}),
            ("list_aliases", "Aliases", {"KeyId": key}),
            ("list_resource_tags", "Tags", {"KeyId": key}),
            ("list_key_rotations", "Rotations", {"KeyId": key}),
        ]:
            whole = getattr(kms.client, operation)(Limit=1000, **parameters)[field]
            self.assertTrue(len(whole) == 6 if parameters else len(whole) > 6, whole)
            for size in [1, 4, 6]:
                pages = kms.client.get_paginator(operation).paginate(Limit=size, **parameters)
                expected = [whole[start : start + size] for start in range(0, len(whole), size)]
                self.assertEqual([page[field] for page in pages], expected)

    def test_a_deleted_key_leaves_nothing(self):
        key, kept = kms.create(), kms.create()
        name, blob = kms.name(key), kms.seal(key)
        Transit(gateways[0]).generate_hmac(name, "")
        kms.RotateKeyOnDemand(KeyId=key)
        hsm(f"key set-attribute kms/{kept} --label mislaid")
        hsm(f"key schedule-deletion kms/{key} --after 0s --yes --wait")
        until(lambda: outcome(kms.describe, key) == "NotFound")
        self.row("AccessDenied", kms.open, blob)
        self.assertNotIn(key, str(kms.ListKeys()))
        self.assertIn(name, run("hsm object list").stdout)
        later = Gateway(clock="+2h")
        later.await_log("maintenance round finished")
        later.kill()
        self.assertNotRegex(str([hsm("object list"), hsm("key list")]), f"{key}|{name}")
        hsm(f"key set-attribute mislaid --label kms/{kept}")
        self.row("ok", kms.seal, kept)


class TwoGateways(Table):
    def test_no_tag_is_lost(self):
        key = kms.create()
        in_parallel(50, lambda client, n: client.TagResource(KeyId=key, Tags=tags([str(n)])))
        self.assertCountEqual(kms.ListResourceTags(KeyId=key)["Tags"], tags(map(str, range(50))))
        self.row("Tag", kms.TagResource, KeyId=key, Tags=tags("a"))

    def test_alias_races_have_one_winner(self):
        keys, name = [kms.create() for _ in range(8)], f"alias/{unique()}"
        for operation, lost in [("CreateAlias", "AlreadyExists"), ("UpdateAlias", "Throttling")]:
            requests = [{"AliasName": name, "TargetKeyId": key} for key in keys]
            outcomes = in_parallel(8, lambda client, n: outcome(client, operation, **requests[n]))
            self.assertLessEqual(set(outcomes), {"ok", lost})
            self.assertTrue(operation == "UpdateAlias" or outcomes.count("ok") == 1, outcomes)
            (winner,) = {client.describe(name)["KeyId"] for client in both}
            self.assertEqual(outcomes[keys.index(winner)], "ok")

    def test_first_encryptions_of_transit_make_one_key(self):
        transits, name = [Transit(gateway) for gateway in gateways], unique()
        before = len(kms.ListKeys()["Keys"])
        for ciphertext in in_parallel(8, lambda client, _: client.seal(name), transits):
            self.assertEqual(transits[0].open(name, ciphertext), b"text")
        self.assertEqual(len(kms.ListKeys()["Keys"]), before + 1)

    def test_concurrent_rotations_break_no_request(self):
        key = kms.create()

        def use(client, number):
            if number % 5 < 2:
                client.RotateKeyOnDemand(KeyId=key)
            return both[1 - number % 2].open(client.seal(key))

        self.assertEqual(set(in_parallel(60, use)), {b"text"})

    def test_a_scheduled_rotation_is_made_once_by_the_engines_clock(self):
        due, disabled, early, misdated = keys = [kms.create() for _ in range(4)]
        # Transit sets the start of a schedule, and accepts clients whose clocks differ.
        past, future = [Transit(Gateway(clock=clock)) for clock in ["-91d", "+400d"]]
        for key in keys:
            client = future if key == misdated else past
            period = (365 if key == early else 90) * 86400
            client(f"keys/{kms.name(key)}/config", auto_rotate_period=period)
        blob = kms.seal(due)
        kms.DisableKey(KeyId=disabled)
        for clock in [None, "+400d", "-400d"]:
            await_replicas()
            for other in in_parallel(2, lambda *_: Gateway(clock=clock)):
                other.await_log("maintenance round finished")
                other.kill()
                self.assertNotIn("failed to rotate", other.log())
            await_replicas()
            histories = [kms.ListKeyRotations(KeyId=key)["Rotations"] for key in keys]
            types = [[entry["RotationType"] for entry in rotations] for rotations in histories]
            self.assertEqual(types, [["AUTOMATIC"], [], [], []])
            for key in [due, misdated]:
                date = kms.GetKeyRotationStatus(KeyId=key)["NextRotationDate"].timestamp()
                self.assertEqual(round((date - time.time()) / 86400), 90)
        self.assertEqual(kms.open(blob), b"text")
