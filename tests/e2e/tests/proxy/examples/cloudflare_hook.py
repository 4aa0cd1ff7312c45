#!/usr/bin/env python3
"""Usage: acme-cloudflare present|cleanup NAME VALUE"""
import json
import sys
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

with open("/etc/hsm-proxy/cloudflare.json") as file:
    settings = json.load(file)
url = f"https://api.cloudflare.com/client/v4/zones/{settings['zone-id']}/dns_records"
headers = {"Authorization": f"Bearer {settings['token']}", "Content-Type": "application/json"}


def call(method, suffix, body=None):
    data = json.dumps(body).encode() if body else None
    try:
        with urlopen(Request(url + suffix, data, headers, method=method), timeout=30) as response:
            return json.load(response)["result"]
    except HTTPError as error:
        sys.exit(f"Cloudflare answered {error.code}: {error.read().decode()}")


action, name, value = sys.argv[1:]
name = name.rstrip(".")
records = call("GET", "?" + urlencode({"type": "TXT", "name": name}))
# A domain and its wildcard have two values at one name. Leave the other value alone.
matches = [record for record in records if record["content"].strip('"') == value]
if action == "present" and not matches:
    call("POST", "", {"type": "TXT", "name": name, "content": f'"{value}"', "ttl": 60})
elif action == "cleanup":
    for record in matches:
        call("DELETE", "/" + record["id"])
