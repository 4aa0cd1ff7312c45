import hashlib
import time
from pathlib import Path
from urllib.parse import parse_qsl


def paced(source, rate, gate):
    total = 0
    while chunk := source.read(65536):
        yield chunk
        total += len(chunk)
        if rate:
            time.sleep(len(chunk) / rate)
        if gate and total >= 256 * 1024:
            Path(gate).touch()
            while Path(gate).exists():
                time.sleep(0.05)
            gate = None


def application(environ, start_response):
    file = environ["PATH_INFO"][1:]
    if file == "refuse":
        start_response("413 Content Too Large", [("Content-Length", "7")])
        return [b"refused"]
    query = dict(parse_qsl(environ["QUERY_STRING"]))
    time.sleep(int(query["delay"]) / 1000)
    start_response("200 OK", [])
    if environ["REQUEST_METHOD"] == "GET":
        return paced(open(file, "rb"), 0, query.get("gate"))
    body = b"".join(paced(environ["wsgi.input"], int(query["rate"]), query.get("gate")))
    return [hashlib.sha256(body).hexdigest().encode()]


print("ready", flush=True)
