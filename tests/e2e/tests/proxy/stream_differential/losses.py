"""Gives the proxy, HAProxy and nginx the same transfers, on a loopback that loses packets.

It must run in a network namespace of its own, which makes its fixed ports safe.
usage: losses.py DIRECTORY SEED COUNT, where DIRECTORY has `hsm.toml`, `site.pem` and `site.key`.
"""

import asyncio, collections, concurrent.futures, itertools, os, random, socket, ssl, subprocess
import sys, time

directory, seed, count = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
os.chdir(directory)
NAMES = ["hsm-proxy", "HAProxy", "nginx"]
# A proxy relays each of these ports to the next one. The peers treat a tunnel as a stream.
LANES = itertools.product(NAMES, ["stream", "tunnel", "passthrough"], [False, True])
PORTS = dict(zip(LANES, itertools.count(4000, 2)))
LINE = b"x" * 99 + b"\n"
UPGRADE = b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n"
TIMEOUT = 30

Case = collections.namedtuple("Case", "via sender version lines end reader loss")


def start_proxies():
    shared = [f"127.0.0.1:{port}" for lane, port in PORTS.items() if lane[0] == "hsm-proxy"]
    texts = {
        "hsm.toml": open("hsm.toml").read() + f"[proxy]\nlisten = {shared}\n",
        "haproxy.cfg": "global\n nbthread 1\n maxconn 100\ndefaults\n mode tcp\n"
        " timeout connect 1m\n timeout client 1m\n timeout server 1m\n",
        "nginx.conf": "load_module /usr/lib/nginx/modules/ngx_stream_module.so;\n"
        "daemon off; master_process off; pid nginx.pid; events {}\nstream {\n"
        "ssl_protocols TLSv1.2 TLSv1.3; ssl_certificate site.pem; ssl_certificate_key site.key;\n",
        "bundle.pem": open("site.pem").read() + open("site.key").read(),
    }
    for (name, via, _), port in PORTS.items():
        listen, to = f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"
        has_tls = via != "passthrough"
        if name == "HAProxy":
            tls = "ssl crt bundle.pem" * has_tls
            texts["haproxy.cfg"] += f"listen l{port}\n bind {listen} {tls}\n server s {to}\n"
        elif name == "nginx":
            tls = "ssl" * has_tls
            texts["nginx.conf"] += f"server {{ listen {listen} {tls}; proxy_pass {to}; }}\n"
        else:
            table, scheme = ("site", "http") if via == "tunnel" else (via, "tcp")
            texts["hsm.toml"] += (
                f"[[{table}]]\nhost = '{port}.example.org'\nto = '{scheme}://{to}'\n"
                + f"listen = ['{listen}']\ncert = '{directory}/site.pem'\n" * has_tls
            )
    texts["nginx.conf"] += "}\n"
    for name, text in texts.items():
        open(name, "w").write(text)
    return [
        subprocess.Popen([os.environ["HSM_PROXY"], "run", "--config", "hsm.toml"]),
        subprocess.Popen(["haproxy", "-db", "-f", "haproxy.cfg"]),
        subprocess.Popen(["nginx", "-e", "nginx.log", "-p", directory, "-c", "nginx.conf"]),
    ]


def lose_packets():
    # Without these limits, loopback would carry a whole transfer in one packet.
    subprocess.run("ip link set lo up mtu 1500 gso_max_size 1500".split(), check=True)
    ports = ", ".join(f"{port}, {port + 1}" for lane, port in PORTS.items() if lane[2])
    # A lost SYN would only cost a second, and a lost reset a timeout.
    drop = f"{{ {ports} }} tcp flags & (syn | rst) == 0 numgen random mod 100 < 2 drop"
    rules = (
        "table ip loss { chain input { type filter hook input priority 0\n"
        f"tcp dport {drop}\ntcp sport {drop}\n}}\n}}"
    )
    subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)


def read_head(connection):
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        if not (byte := connection.recv(1)):
            raise ConnectionError(head)
        head += byte


def connect(port, case):
    context = ssl.create_default_context(cafile="site.pem")
    context.minimum_version = context.maximum_version = case.version
    host = f"{port}.example.org"
    tcp = socket.create_connection(("127.0.0.1", port), TIMEOUT)
    client = context.wrap_socket(tcp, server_hostname=host)
    if case.via == "tunnel":
        client.sendall(f"GET / HTTP/1.1\r\nHost: {host}\r\n".encode() + UPGRADE)
        read_head(client)
    return client


def accept(listener, case):
    server = listener.accept()[0]
    server.settimeout(TIMEOUT)
    if case.via == "tunnel":
        read_head(server)
        server.sendall(b"HTTP/1.1 101 Switching Protocols\r\n" + UPGRADE)
    if case.via == "passthrough":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain("bundle.pem")
        # No proxy could keep this server's unread ticket from the client.
        context.num_tickets = 0
        return context.wrap_socket(server, server_side=True)
    return server


def send(connection, case):
    """Sends and closes. It never reads, except for the reply to `close_notify`."""
    try:
        # A session ticket, if there is one, arrives meanwhile.
        time.sleep(0.02)
        connection.sendall(LINE * case.lines)
        if case.end == "close_notify":
            connection.unwrap()
        elif case.end == "cut":
            # After part of a record, the proxy resets the server. That must not overtake the rest.
            socket.socket.sendall(connection, b"\x17\x03")
    except OSError:
        pass
    connection.close()


async def read_buffered(connection):
    """asyncio reads ahead, and discards its buffer after a reset."""
    reader, writer = await asyncio.open_connection(sock=connection)
    received = 0
    try:
        async with asyncio.timeout(TIMEOUT):
            while line := await reader.readline():
                received += len(line)
                if received <= 5 * len(LINE):
                    await asyncio.sleep(0.03)
    except OSError:
        pass
    writer.close()
    return received


def receive(connection, case):
    if case.reader == "buffers":
        return asyncio.run(read_buffered(connection))
    if case.reader == "pauses":
        time.sleep(0.15)
    received = 0
    try:
        while data := connection.recv(65536):
            received += len(data)
    except OSError:
        pass
    connection.close()
    return received


def transfer(port, listener, case):
    """Returns the number of bytes that have arrived."""
    ends = [("client", lambda: connect(port, case)), ("server", lambda: accept(listener, case))]
    with concurrent.futures.ThreadPoolExecutor() as threads:
        for side, open_end in ends:
            if side == case.sender:
                threads.submit(lambda open_end=open_end: send(open_end(), case))
            else:
                received = threads.submit(lambda open_end=open_end: receive(open_end(), case))
    # A proxy that has lost everything may never connect to the server.
    return 0 if isinstance(received.exception(), OSError) else received.result()


def run_cases(lane, results):
    name, via, loss = lane
    listener = socket.create_server(("127.0.0.1", PORTS[lane] + 1))
    # HAProxy may not connect at all, and that is a common outcome.
    listener.settimeout(3 if name == "HAProxy" else TIMEOUT)
    for index, case in enumerate(cases):
        if (case.via, case.loss) == (via, loss):
            results[index][name] = transfer(PORTS[lane], listener, case)


def await_proxies():
    deadline = time.monotonic() + TIMEOUT
    sockets = lambda: open("/proc/thread-self/net/tcp").read()
    while not all(f":{port:04X} 00000000:0000 0A" in sockets() for port in PORTS.values()):
        assert time.monotonic() < deadline, "a proxy does not start"
        time.sleep(0.05)


kinds = [
    Case(*values)
    for values in itertools.product(
        ["stream", "stream", "tunnel", "passthrough"],
        ["client", "server"],
        [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3],
        [200, 500, 10_000],
        ["close", "close_notify", "cut"],
        ["reads", "pauses", "buffers"],
        [False, True],
    )
]
has_tls = lambda case, side: side == "client" or case.via == "passthrough"
kinds = [it for it in kinds if it.end == "close" or has_tls(it, it.sender)]
kinds = [it for it in kinds if (it.end, it.reader) != ("cut", "buffers")]
# asyncio can't adopt a TLS socket.
receiver = {"client": "server", "server": "client"}
kinds = [it for it in kinds if it.reader != "buffers" or not has_tls(it, receiver[it.sender])]
if only := os.environ.get("HSM_TEST_CASES"):
    kinds = [it for it in kinds if all(word in str(it) for word in only.split())]
random.Random(seed).shuffle(kinds)
cases = list(itertools.islice(itertools.cycle(kinds), count))

lose_packets()
proxies = start_proxies()
results = [{} for _ in cases]
try:
    await_proxies()
    with concurrent.futures.ThreadPoolExecutor(len(PORTS)) as lanes:
        list(lanes.map(lambda lane: run_cases(lane, results), PORTS))
finally:
    for proxy in proxies:
        proxy.kill()
        proxy.wait()

incomplete = collections.Counter({name: 0 for name in NAMES})
for case, received in zip(cases, results):
    incomplete.update(name for name in NAMES if received[name] != case.lines * len(LINE))
    if received["hsm-proxy"] != case.lines * len(LINE):
        print(case, received)
print(f"incomplete transfers of {len(cases)}:", dict(incomplete))
fewest = sum(it["hsm-proxy"] < min(it["HAProxy"], it["nginx"]) for it in results)
print("transfers with fewer bytes than both peers:", fewest)
sys.exit(incomplete["hsm-proxy"] > 0)
