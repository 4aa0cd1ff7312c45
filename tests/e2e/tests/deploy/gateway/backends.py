"""backends.py serve | call ADDRESS METHOD: the tenants' servers, and a gRPC client.

The HTTP servers on ports 81 and 82 answer with their name and the request's head. The gRPC server
on port 83 implements every method.
"""

import concurrent.futures
import http.server
import sys
import threading

import grpc

NAMES = {81: "blue", 82: "green"}


class Echo(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        name = NAMES[self.server.server_port]
        headers = "".join(f"{key.lower()}: {value}\n" for key, value in self.headers.items())
        body = f"{name} {self.command} {self.path}\n{headers}".encode()
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    do_DELETE = do_GET


class AnyMethod(grpc.GenericRpcHandler):
    def service(self, call):
        return grpc.unary_unary_rpc_method_handler(lambda body, _: call.method.encode() + body)


def serve():
    for port in NAMES:
        server = http.server.ThreadingHTTPServer(("10.77.0.1", port), Echo)
        threading.Thread(target=server.serve_forever, daemon=True).start()
    server = grpc.server(concurrent.futures.ThreadPoolExecutor(2), handlers=[AnyMethod()])
    server.add_insecure_port("10.77.0.1:83")
    server.start()
    server.wait_for_termination()


def call(address, method):
    """Calls www.example.org over TLS, and prints the reply or the status."""
    with open("ca.pem", "rb") as roots:
        credentials = grpc.ssl_channel_credentials(roots.read())
    options = [("grpc.ssl_target_name_override", "www.example.org")]
    with grpc.secure_channel(f"{address}:50051", credentials, options) as channel:
        try:
            print(channel.unary_unary(method)(b" answered", timeout=30).decode())
        except grpc.RpcError as error:
            print(error.code().name)


{"serve": serve, "call": call}[sys.argv[1]](*sys.argv[2:])
