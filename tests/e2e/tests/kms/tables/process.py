"""The gateway as its operator sees it: configuration, `check`, metrics, signals."""

import contextlib
import json
import socket
from pathlib import Path
from urllib.parse import urlsplit

from apis import Kms, Table, Transit, Xks, connect, outcome, send
from programs import ENGINES, TIMEOUT, Gateway, run, until


class Process(Table):
    def exits(self, command, content, code, expected):
        with self.subTest(content=content):
            Path("own.toml").write_bytes(content.encode() if isinstance(content, str) else content)
            result = run(f"hsm-kms {command} --config own.toml")
            self.assertEqual(result.returncode, code, result)
            self.assertIn(expected, result.stdout + result.stderr)

    def test_check_reads_files_as_editors_save_them(self):
        for encoding in ["utf-8", "utf-16-le", "utf-16-be"]:
            content = f"\ufeff# Schlüssel\n{ENGINES}".replace("\n", "\r\n").encode(encoding)
            self.exits("check", content, 0, "ok: the engines encrypt and decrypt for kmsuser")

    def test_check_names_what_is_wrong(self):
        for content, code, expected in [
            ("\nacount = '1'\n" + ENGINES, 64, "own.toml: line 2: unknown key `acount`; did you"),
            (ENGINES.replace("'kmsuser'", "'absent'"), 64, "absent"),
            (ENGINES.replace("'run'", "'nowhere'"), 69, "nowhere"),
            (ENGINES + "user = 'nobody'", 69, "--peer-uid"),
            ("listen = ['unix:/run/absent/kms.sock']\n" + ENGINES, 0, "absent does not exist"),
            ("listen = ['unix:absent/kms.sock']\n" + ENGINES, 71, "absent/kms.sock"),
            ("listen = ['unix:alice']\n" + ENGINES, 71, "not a socket"),
            ("metrics-listen = 'unix:alice'\n" + ENGINES, 0, "warning: no metrics"),
        ]:
            self.exits("check", content, code, expected)
        self.assertEqual(run("hsm-kms check --config absent").returncode, 64)

    def test_check_accepts_only_a_gateway_on_its_port(self):
        own = urlsplit(Gateway().url).netloc
        self.exits("check", f"listen = ['{own}']\n{ENGINES}", 0, "ok: ")
        with socket.create_server(("127.0.0.1", 0)) as other:
            taken = f"127.0.0.1:{other.getsockname()[1]}"
            for command in ["check", "run"]:
                self.exits(command, f"listen = ['{taken}']\n{ENGINES}", 71, taken)

    def test_a_taken_metrics_address_stops_nothing(self):
        with socket.create_server(("127.0.0.1", 0)) as other:
            gateway = Gateway(metrics_listen=f"127.0.0.1:{other.getsockname()[1]}")
            Kms(gateway).create()
        page = send(gateway.await_log(r"metrics on (\S+)")[1] + "/metrics")[1]
        self.assertRegex(page, r'hsm_kms_task_failures_total{task="metrics"} [1-9]')

    def test_a_damaged_password_file_is_reported_until_it_is_repaired(self):
        file, password = Path("own-password"), Path("kmsuser").read_text()
        file.touch(0o600)
        file.write_text(password)
        gateway = Gateway(ENGINES.replace("kmsuser", file.name), metrics_listen="127.0.0.1:0")
        url = gateway.await_log(r"metrics on (\S+)")[1] + "/metrics"
        for content, count in [("", 1), (password, 0)]:
            file.write_text(content)
            until(lambda: f"\nhsm_kms_unusable_credential_files {count}\n" in send(url)[1])
            Kms(gateway).create()

    def test_a_socket_is_taken_over_only_from_a_dead_gateway(self):
        first = Gateway(listen=["unix:kms.sock"])
        self.assertEqual(Path("kms.sock").stat().st_mode & 0o777, 0o660)
        for taken in ["kms.sock", "alice"]:
            self.exits("run", f"listen = ['unix:{taken}']\n{ENGINES}", 71, taken)
        first.kill()
        Gateway(listen=["unix:kms.sock"])
        with socket.socket(socket.AF_UNIX) as client:
            client.connect("kms.sock")
            client.sendall(b"GET / HTTP/1.0\r\n\r\n")
            self.assertIn(b"This is hsm-kms", client.recv(4096, socket.MSG_WAITALL))

    def test_region_account_and_log_format(self):
        gateway = Gateway(region="eu-lab-1", account="012345678901", log_format="json")
        reply = Kms(gateway).CreateKey()
        self.assertIn("arn:aws:kms:eu-lab-1:012345678901:key/", reply["KeyMetadata"]["Arn"])
        line = json.loads(gateway.await_log(".*TrentService.CreateKey.*")[0])
        self.assertEqual(line["id"], reply["ResponseMetadata"]["RequestId"])

    def test_metrics(self):
        gateway = Gateway(metrics_listen="127.0.0.1:0")
        url, kms = gateway.await_log(r"metrics on (\S+)")[1], Kms(gateway, keys="own")
        kms.seal(kms.create())
        outcome(kms.DeleteAlias, AliasName="alias/other")
        outcome(Xks(gateway, kms.key), "health")
        outcome(Transit(gateway), "encrypt/metrics", batch_input=[{}])
        until(lambda: "\nhsm_kms_usable_engines 2\n" in send(f"{url}/metrics")[1])
        lines = send(f"{url}/metrics")[1].splitlines()
        self.assertCountEqual(
            [
                line.removeprefix("hsm_kms_request_seconds_count")
                for line in lines
                if "_count" in line
            ],
            [
                '{api="kms",outcome="ok"} 2',
                '{api="kms",outcome="denied"} 1',
                '{api="xks",outcome="unauthenticated"} 1',
                '{api="transit",outcome="refused"} 1',
            ],
        )
        urls = [f"{url}/healthz", f"{url}/", f"{gateway.url}/metrics"]
        self.assertEqual([send(page)[0] for page in urls], [200, 404, 404])

    def test_sigterm_lets_a_request_finish(self):
        gateway = Gateway()
        transit, body = Transit(gateway), b'{"plaintext": ""}'
        fields = {"X-Vault-Token": transit.key["secret"], "Expect": "100-continue"}
        path, address = f"/v1/transit/encrypt/{transit.create()}", urlsplit(gateway.url)

        def is_closed():
            with socket.socket() as probe:
                return probe.connect_ex((address.hostname, address.port))

        with contextlib.closing(connect(gateway.url)) as client:
            client.request("POST", path, None, fields | {"Content-Length": len(body)})
            self.assertIn(b"100 Continue", client.sock.recv(100))
            gateway.process.terminate()
            until(is_closed)
            client.send(body)
            self.assertEqual(client.getresponse().status, 200)
        self.assertEqual(gateway.process.wait(TIMEOUT), 0)
        self.assertIn("is_drained=true", gateway.log())
