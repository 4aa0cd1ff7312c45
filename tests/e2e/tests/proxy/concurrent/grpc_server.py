"""A gRPC upstream, with the arguments and responses of node_server.js. Each part is a message."""

import collections
import concurrent.futures
import hashlib
import os
import pathlib
import sys
import threading
import time

import grpc

name, host, stream_limit = sys.argv[1:]
log = os.open("executions", os.O_WRONLY | os.O_APPEND)
released = collections.defaultdict(threading.Event)
lock = threading.Lock()


def release_event(key):
    with lock:
        return released[key]


def respond(body, context):
    headers = dict(context.invocation_metadata())
    request_id = headers["x-id"]
    os.write(log, f"{request_id} {name} HTTP/2.0 0\n".encode())
    parts, size, gap = (int(headers[key]) for key in ("x-parts", "x-size", "x-gap"))
    unit = f"data: {request_id} {hashlib.sha256(body).hexdigest()[:8]}\n\n".encode()
    part = (unit * (size // len(unit) + 1))[:size]
    for index in range(parts):
        if headers.get("x-hold-at") == str(index):
            release_event(headers["x-hold"]).wait()
        if index == 0:
            context.send_initial_metadata((("x-id", request_id), ("x-server", name)))
        elif gap:
            time.sleep(gap / 1000)
        yield part


class AnyMethod(grpc.GenericRpcHandler):
    def service(self, handler_call_details):
        return grpc.unary_stream_rpc_method_handler(respond)


options = [("grpc.max_concurrent_streams", int(stream_limit))] if int(stream_limit) else []
server = grpc.server(concurrent.futures.ThreadPoolExecutor(500), [AnyMethod()], options=options)
identity = tuple(pathlib.Path(file).read_bytes() for file in ("site.key", "site.pem"))
server.add_secure_port(f"{host}:8003", grpc.ssl_server_credentials([identity]))
server.add_insecure_port(f"{host}:8004")
server.start()
for line in sys.stdin:
    release_event(line.strip()).set()
