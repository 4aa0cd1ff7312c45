"""Sends 300 POSTs a second from 30 keep-alive clients, until the file `enough-posts` exists.

Like most HTTP libraries, a client checks for a closed connection before a request. It never repeats
a request.
"""

import concurrent.futures
import http.client
import os
import random
import select
import ssl
import sys
import time

CLIENTS = 30
RATE = 300
TLS = ssl.create_default_context(cafile="ca.pem")


def client(seed):
    """Returns the status or the error of each request."""
    pauses = random.Random(seed)
    connection = http.client.HTTPSConnection("www.example.org", timeout=30, context=TLS)
    outcomes = []
    due = time.monotonic()
    while not os.path.exists("enough-posts"):
        due += pauses.uniform(0, 2 * CLIENTS / RATE)
        time.sleep(max(0, due - time.monotonic()))
        if connection.sock and select.select([connection.sock], [], [], 0)[0]:
            connection.close()
        try:
            connection.request("POST", "/echo", b"order=1")
            response = connection.getresponse()
            response.read()
            outcomes.append(response.status)
        except (OSError, http.client.HTTPException) as error:
            outcomes.append(repr(error))
            connection.close()
        if outcomes[-1] != 200:
            print(time.strftime("%T"), outcomes[-1], file=sys.stderr)
    return outcomes


start = time.monotonic()
with concurrent.futures.ThreadPoolExecutor(CLIENTS) as pool:
    results = sum(pool.map(client, range(CLIENTS)), [])
rate = len(results) / (time.monotonic() - start)
failed = len(results) - results.count(200)
print(f"{len(results)} POSTs, {rate:.0f} a second, {failed} failed")
sys.exit(failed > 0 or rate < 0.9 * RATE)
