"""An ACME server for one order, which needs no authorization. Arguments: PORT HSM-COMMAND..."""

import base64
import json
import ssl
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

port, *hsm = sys.argv[1:]
base = f"https://localhost:{port}"
chain = Path("ordered.pem")


def decode(text):
    return base64.urlsafe_b64decode(text + "==")


def issue(request):
    Path("ordered.csr").write_bytes(request)
    options = f"--csr ordered.csr --issuer root.pem --issuer-key root --force --out {chain}"
    subprocess.run([*hsm, "--user", "ca", "cert", "issue", *options.split()], check=True)


class Handler(BaseHTTPRequestHandler):
    def reply(self, body):
        self.send_response(200)
        self.send_header("Replay-Nonce", "bm9uY2U")
        self.send_header("Location", base + self.path)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_HEAD(self):
        self.reply(b"")

    def do_GET(self):
        urls = {name: f"{base}/{name}" for name in ["newNonce", "newAccount", "newOrder"]}
        self.reply(json.dumps(urls).encode())

    def do_POST(self):
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/certificate":
            return self.reply(chain.read_bytes())
        if self.path == "/finalize":
            issue(decode(json.loads(decode(message["payload"]))["csr"]))
        status = "valid" if chain.exists() or self.path == "/newAccount" else "ready"
        urls = {name: f"{base}/{name}" for name in ["finalize", "certificate"]}
        self.reply(json.dumps({"status": status, **urls}).encode())


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("acme.pem", "acme.key")
server = ThreadingHTTPServer(("127.0.0.1", int(port)), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
