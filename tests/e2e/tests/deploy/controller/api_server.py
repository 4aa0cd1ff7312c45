"""An API server in memory: lists in pages, watches, applies, deletions and status patches."""

import copy
import http.server
import json
import threading
import time
import urllib.parse

PAGE_SIZE = 2


class ApiServer(http.server.ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 64

    def __init__(self, port=0, tls=None):
        super().__init__(("127.0.0.1", port), Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.changed = threading.Condition()
        self.objects = {}  # by (plural, namespace, name)
        self.events = []  # an object's version is the number of events up to its own
        self.compacted = 0
        self.versions = {}  # the only API version of a plural, or None if it has no CRD
        self.writes = []  # (verb, key) of the successful ones
        # Returns a status code to refuse a request with. It may also block, or change objects.
        self.fault = lambda verb, plural: None
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, request, address):
        """The controller disconnects when it exits."""

    def put(self, key, **fields):
        with self.changed:
            old = self.objects.get(key, {"metadata": {"uid": f"uid-{len(self.events)}"}})
            new = copy.deepcopy({**old, **fields})
            metadata = new["metadata"] = {**old["metadata"], **new["metadata"], "name": key[2]}
            if key[1]:
                metadata["namespace"] = key[1]
            if new.get("spec") != old.get("spec"):
                metadata["generation"] = metadata.get("generation", 0) + 1
            if new != old:
                self.objects[key] = new
                self.record("MODIFIED", key, new)
            return new

    def delete(self, key):
        with self.changed:
            self.record("DELETED", key, copy.deepcopy(self.objects.pop(key)))

    def record(self, kind, key, value):
        value["metadata"]["resourceVersion"] = str(len(self.events) + 1)
        self.events.append((key, {"type": kind, "object": value}))
        self.changed.notify_all()

    def compact(self):
        """Discards the history, so that every watch fails with 410."""
        with self.changed:
            self.events.append((("none", "", ""), None))
            self.compacted = len(self.events)
            self.changed.notify_all()

    def keys(self, plural):
        with self.changed:
            return sorted(key for key in self.objects if key[0] == plural)


class Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def serve(self):
        url = urllib.parse.urlsplit(self.path)
        query = dict(urllib.parse.parse_qsl(url.query))
        parts = url.path.split("/")[3 if url.path.startswith("/api/") else 4:]
        if not parts:
            return self.discover(url.path.split("/")[-1])
        namespace = ""
        if parts[0] == "namespaces" and len(parts) > 2:
            namespace, parts = parts[1], parts[2:]
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        if is_creation := self.command == "POST" and len(parts) == 1:
            parts.append(body["metadata"]["name"])
        if self.command == "DELETE":
            verb = "delete"
        elif self.command != "GET":
            verb = "status" if len(parts) == 3 else "apply"
        elif len(parts) == 2:
            verb = "get"
        else:
            verb = "watch" if "watch" in query else "page" if "continue" in query else "list"
        api = self.server
        if parts[0] in api.versions and f"/{api.versions[parts[0]]}/" not in url.path:
            return self.reply(404, failure(404))
        if code := api.fault(verb, parts[0]):
            return self.reply(code, failure(code))

        def selected(key, value):
            return key[0] == parts[0] and namespace in ("", key[1]) and all(
                value["metadata"].get("labels", {}).get(label) == expected
                for label, expected in urllib.parse.parse_qsl(query.get("labelSelector", "")))

        if verb == "watch":
            deadline = time.monotonic() + int(query["timeoutSeconds"])
            return self.watch(int(query["resourceVersion"]), deadline, selected)
        with api.changed:
            if verb in ("list", "page"):
                start, version = map(int, query.get("continue", f"0.{len(api.events)}").split("."))
                items = [value for key, value in api.objects.items() if selected(key, value)]
                end = start + PAGE_SIZE
                token = f"{end}.{version}" if end < len(items) else ""
                metadata = {"resourceVersion": str(version), "continue": token}
                return self.reply(200, {"metadata": metadata, "items": items[start:end]})
            key = (parts[0], namespace, parts[1])
            if verb != "apply" and key not in api.objects:
                return self.reply(404, failure(404))
            if verb == "get":
                return self.reply(200, api.objects[key])
            version = api.objects.get(key, {}).get("metadata", {}).get("resourceVersion")
            is_taken = is_creation and version
            if is_taken or body.get("metadata", {}).get("resourceVersion", version) != version:
                return self.reply(409, failure(409))
            if "dryRun" not in query:
                api.writes.append((verb, key))
                body = api.delete(key) if verb == "delete" else api.put(key, **body)
            self.reply(200, body)

    do_GET = do_PATCH = do_POST = do_PUT = do_DELETE = serve

    def discover(self, last):
        """Describes the Gateway API's group, or one of its versions."""
        if not last.startswith("v1"):
            versions = [{"version": it} for it in ["v1", "v1alpha3"]]
            return self.reply(200, {"versions": versions})
        served = [{"name": name} for name, it in self.server.versions.items() if it == last]
        self.reply(200, {"resources": served})

    def watch(self, version, deadline, selected):
        api = self.server
        self.send_response(200)
        self.end_headers()
        while True:
            with api.changed:
                left = deadline - time.monotonic()
                if not api.changed.wait_for(lambda: len(api.events) > version, left):
                    return
                if version < api.compacted:
                    return self.line({"type": "ERROR", "object": failure(410)})
                key, event = api.events[version]
            version += 1
            if selected(key, event["object"]):
                self.line(event)

    def reply(self, code, value):
        self.send_response(code)
        self.send_header("Content-Length", len(json.dumps(value)) + 1)
        self.end_headers()
        self.line(value)

    def line(self, value):
        self.wfile.write(json.dumps(value).encode() + b"\n")


def failure(code):
    return {"kind": "Status", "status": "Failure", "code": code, "message": f"fault {code}"}
