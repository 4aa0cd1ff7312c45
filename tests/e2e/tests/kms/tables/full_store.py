"""A cluster that allows only a few objects per user."""

from apis import Kms, Table, Transit, outcome
from programs import Gateway, hsm, until


class FullStore(Table):
    def test_a_refused_creation_leaves_no_key(self):
        gateway = Gateway()
        gateway.await_log("maintenance round finished")
        kms, transit = Kms(gateway), Transit(gateway)
        key = kms.create()
        name, before = kms.name(key), hsm("key list")
        until(lambda: outcome(kms.name, key) == "LimitExceeded")
        self.row("LimitExceeded", kms.create)
        # Now there is room for a key's record, but not for its alias.
        kms.DeleteAlias(AliasName=f"alias/{name}")
        self.row("InvalidRequest", transit.create)
        self.assertEqual(hsm("key list"), before)
