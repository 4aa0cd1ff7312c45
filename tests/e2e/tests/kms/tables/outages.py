"""Engines that die, freeze or are not there yet."""

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from apis import Kms, Table, Transit, Xks, outcome, send
from programs import ENGINES, Gateway, engine, external_key, frozen, until

label = external_key()


def statuses(xks):
    return [entry["healthStatus"] for entry in xks("health")["ekmFleetDetails"]]


class Outages(Table):
    def test_one_engine_is_killed_while_another_is_frozen(self):
        gateway = Gateway()
        kms, xks, transit = Kms(gateway), Xks(gateway), Transit(gateway)
        key, name = kms.create(), transit.create()
        round_trips = [
            lambda text: kms.open(kms.seal(key, text)),
            lambda text: xks.open(label, xks.seal(label, text)),
            lambda text: transit.open(name, transit.seal(name, text)),
        ]
        done, counts = threading.Event(), [0, 0, 0]

        def run_client(number):
            while not done.is_set():
                text = os.urandom(32)
                self.assertEqual(round_trips[number](text), text)
                counts[number] += 1

        def await_progress():
            goals = [count + 20 for count in counts]
            for number, client in enumerate(clients):
                until(lambda: client.result() if client.done() else counts[number] > goals[number])

        with ThreadPoolExecutor(3) as threads:
            clients = [threads.submit(run_client, number) for number in range(3)]
            try:
                for replica in range(3):
                    until(lambda: statuses(xks) == ["ACTIVE"] * 3)
                    await_progress()
                    with frozen(replica):
                        os.kill(engine((replica + 1) % 3), signal.SIGKILL)
                        await_progress()
            finally:
                done.set()
        self.assertEqual([client.result() for client in clients], [None] * 3)
        print(f"{2 * sum(counts)} requests, no errors")

    def test_xks_gives_up_at_its_deadline(self):
        xks = Xks(Gateway(xks_deadline="200ms"))
        until(lambda: outcome(xks.seal, label) == "ok")
        with frozen(0, 1, 2):
            self.row("503 DependencyTimeout", xks.seal, label)
            self.row("503 DependencyTimeout", xks, "health")
        until(lambda: outcome(xks.seal, label) == "ok")

    def test_large_requests_that_pile_up_are_throttled(self):
        xks = Xks(Gateway())

        def is_throttled():
            # Signatures are checked without the engines only for a second after a request.
            xks(f"keys/{label}/metadata")
            with ThreadPoolExecutor(6) as threads, frozen(0, 1, 2):
                sent = [threads.submit(outcome, xks.seal, label, x="{" * 80_000) for _ in range(6)]
                return next(as_completed(sent)).result() == "429 Throttling"

        until(is_throttled)
        until(lambda: outcome(xks.seal, label, x="{" * 80_000) == "ok")

    def test_a_gateway_waits_for_its_engines(self):
        gateway = Gateway(ENGINES.replace("'run'", "'later'"))
        kms, xks, health = Kms(gateway), Xks(gateway), f"{gateway.url}/healthz"
        self.assertEqual(send(health)[0], 503)
        system = Transit(gateway, {"secret": ""}).client.sys
        self.assertEqual((system.read_health_status().status_code, system.is_sealed()), (503, True))
        self.assertEqual(send(f"{gateway.url}/v1/sys/health?sealedcode=299")[0], 299)
        self.row("500 Internal", xks.seal, label)
        self.row("KMSInternal", kms.ListKeys)
        self.row("VaultDown", Transit(gateway).list_keys)
        gateway.await_log("can't be used.*later")
        Path("later").symlink_to("run")
        until(lambda: send(health)[0] == 200)
        self.assertEqual(
            (system.read_health_status().status_code, system.is_sealed()), (200, False)
        )
        self.row("ok", xks.seal, label)
