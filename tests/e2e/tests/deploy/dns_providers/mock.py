"""An HTTP proxy that itself answers as Route 53 and Namecheap. The argument is Knot's TSIG key.

Route 53 allows reading and refuses changes. Namecheap replaces all records with each change.
"""

import ssl
import subprocess
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
TLS.load_cert_chain("/etc/provider.pem", "/etc/provider.key")
ROUTE_53_LISTS = f"""<Response><IsTruncated>false</IsTruncated>
<HostedZones><HostedZone><Id>Z1</Id><Name>example.org.</Name></HostedZone></HostedZones>
<ResourceRecordSets><ResourceRecordSet><Name>_acme-challenge.example.org.</Name><Type>TXT</Type>
<ResourceRecords><ResourceRecord><Value>"{"x" * 43}"</Value></ResourceRecord></ResourceRecords>
</ResourceRecordSet></ResourceRecordSets></Response>"""
records = []


def namecheap(query):
    if query["Command"].endswith("getInfo"):
        return '<DomainGetInfoResult IsOwner="true"/>'
    if query["Command"].endswith("getHosts"):
        host = '<host HostId="1" Type="TXT" TTL="1" Name="{}" Address="{}"/>'
        hosts = "".join(host.format(*record) for record in records)
        return f"<DomainDNSGetHostsResult>{hosts}</DomainDNSGetHostsResult>"
    time.sleep(0.5)
    lines = ["server 127.0.0.1", "zone example.org."]
    lines += [f"del {name}.example.org. TXT" for name, _ in records]
    keys = [key for key in query if key.startswith("HostName")]
    records[:] = [(query[key], query[key.replace("HostName", "Address")]) for key in keys]
    lines += [f'add {name}.example.org. 1 TXT "{value}"' for name, value in records]
    update = "\n".join([*lines, "send\n"])
    subprocess.run(["knsupdate", "-y", sys.argv[1]], input=update, text=True, check=True)
    print(f"the zone has {len(records)} records", flush=True)
    return ""


class Handler(BaseHTTPRequestHandler):
    def do_CONNECT(self):
        self.send_response(200)
        self.end_headers()
        with TLS.wrap_socket(self.connection, server_side=True) as stream:
            Handler(stream, self.client_address, self.server)

    def do_GET(self):
        self.reply(200, ROUTE_53_LISTS)

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        if "hostedzone" in self.path:
            key = self.headers["Authorization"].split("=")[1].split("/")[0]
            error = f"<Code>AccessDenied</Code><Message>{key} may only read</Message>"
            self.reply(403, f"<ErrorResponse><Error>{error}</Error></ErrorResponse>")
            return
        result = namecheap(dict(parse_qsl(f"{urlsplit(self.path).query}&{body}")))
        self.reply(
            200,
            '<ApiResponse Status="OK" xmlns="http://api.namecheap.com/xml.response">'
            f"<CommandResponse>{result}</CommandResponse></ApiResponse>",
        )

    def reply(self, status, body):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        """Logs nothing, because URLs contain the token."""


ThreadingHTTPServer(("127.0.0.1", 8053), Handler).serve_forever()
