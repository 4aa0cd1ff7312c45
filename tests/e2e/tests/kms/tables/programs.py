"""The programs under test. Each table runs in the directory of a cluster of its own."""

import atexit
import contextlib
import json
import os
import re
import signal
import subprocess
import time
import uuid
from datetime import datetime
from pathlib import Path

BINARIES = Path(os.environ["HSM_E2E_BIN_DIR"])

# Generous time limit for anything that is quick on an idle machine.
TIMEOUT = 90

ENGINES = "[hsm]\nengines = ['run']\npassword-file = 'kmsuser'\n"


def until(probe):
    """Calls `probe` until it returns a true value."""
    deadline = time.monotonic() + TIMEOUT
    while not (found := probe()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)
    return found


def unique():
    return "n" + uuid.uuid4().hex[:12]


def run(line):
    program, *arguments = line.split()
    command, environment = [BINARIES / program, *arguments], os.environ | {"HSM_ENGINES": "run"}
    return subprocess.run(command, input="", capture_output=True, text=True, env=environment)


def hsm(line):
    """Runs a command as kmsuser, and returns its result."""
    result = run(f"hsm --output json {line}")
    assert result.returncode == 0, result
    return json.loads(result.stdout)["data"]


def access_key(api="kms", actions="*", keys="*", more="", name=None):
    options = f"--actions {actions} --keys {keys} {more}"
    return hsm(f"kms access-key create --for {api} --name {name or unique()} {options}")


def external_key(more=""):
    label = unique()
    hsm(f"key generate-symmetric aes --label {label} --usage encrypt {more}")
    return label


def imported_key(secret, form="aes"):
    file = Path(unique())
    file.touch(0o600)
    file.write_bytes(secret)
    usage = "encrypt" if form == "aes" else "sign"
    hsm(f"key import --form {form} --usage {usage} --label {file} --file {file}")
    file.unlink()
    return file.name


def await_replicas():
    """Returns when all replicas have all changes; for commands that have no `--wait`."""
    hsm(f"key delete --yes --wait {external_key()}")


def engine(replica):
    """The process id of a replica, once it runs."""

    def running():
        with contextlib.suppress(OSError, ValueError):
            pid = int(Path(f"run/engine-{replica}.pid").read_text())
            os.kill(pid, 0)
            return pid

    return until(running)


@contextlib.contextmanager
def frozen(*replicas):
    pids = [engine(replica) for replica in replicas]
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


class Gateway:
    """A running hsm-kms. `clock` is an offset for faketime, like +2h."""

    def __init__(self, engines=ENGINES, clock=None, **settings):
        settings = {"listen": ["127.0.0.1:0"], "xks_deadline": "1m", "log": "debug"} | settings
        lines = [f"{key.replace('_', '-')} = {value!r}\n" for key, value in settings.items()]
        self.file = Path(f"{unique()}.toml")
        self.file.write_text("".join(lines) + engines)
        environment = {}
        if clock:
            # Not faketime's wrapper: it does not forward signals, and fails if a killed process
            # with the same pid has left its semaphore.
            environment["LD_PRELOAD"] = "/usr/$LIB/faketime/libfaketimeMT.so.1"
            environment |= {"FAKETIME": clock, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        with self.file.with_suffix(".log").open("w") as log:
            command = [BINARIES / "hsm-kms", "run", "--config", self.file]
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=environment)
        atexit.register(self.kill)
        self.url = self.await_log(r'listening on ([^\s"]+)[\s"]')[1]
        if clock:
            # Otherwise its first round could rotate or trim keys that the test changes next.
            self.await_log("maintenance round finished")

    def log(self):
        return self.file.with_suffix(".log").read_text()

    def await_log(self, pattern):
        """Waits for a line of its log."""
        until(lambda: re.search(pattern, self.log()) or self.process.poll() is not None)
        found = re.search(pattern, self.log())
        assert found, self.log()
        return found

    def kill(self):
        self.process.kill()
        self.process.wait()


def timers(key):
    """The labels of a KMS key's timers, with the days until their deletion."""
    await_replicas()
    labels = [entry["label"] for entry in hsm("key list")["keys"]]

    def days(label):
        date = re.search(r'"delet\w+": "([^"]+)"', json.dumps(hsm(f"key info {label}")))[1]
        return round((datetime.fromisoformat(date).timestamp() - time.time()) / 86400)

    return {label: days(label) for label in labels if label.startswith(f"kms/{key}/timer-")}


def run_out(*labels):
    """Deletes timers, as the engines do when their time has come."""
    assert labels
    for label in labels:
        hsm(f"key delete {label} --yes --wait")


def run_maintenance(clock=None):
    """Runs one round of maintenance, optionally with a wrong clock such as +2h."""
    await_replicas()
    later = Gateway(clock=clock)
    later.await_log("maintenance round finished")
    later.kill()
    assert "failed to" not in later.log(), later.log()
    await_replicas()
