"""Gives the proxy, HAProxy and nginx the same transfers, on a loopback that loses packets.

It must run in a network namespace of its own, which makes its fixed ports safe.
usage: losses.py DIRECTORY SEED COUNT, where DIRECTORY has `hsm.toml`, `site.pem` and `site.key`.
"""

import asyncio, collections, itertools, os, random, socket, ssl, subprocess, sys, threading, time

directory, seed, count = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
os.chdir(directory)
PORTS = {"hsm-proxy": 4000, "HAProxy": 4010, "nginx": 4020}
LINE = b"x" * 99 + b"\n"
TIMEOUT = 60

Case = collections.namedtuple("Case", "sender version lines end reader loss")


def start_proxies():
    """Each proxy relays PORT to PORT + 1, and with packet loss PORT + 2 to PORT + 3."""
    texts = {
        "hsm.toml": open("hsm.toml").read(),
        "haproxy.cfg": "global\n nbthread 1\n maxconn 100\ndefaults\n mode tcp\n"
        " timeout connect 1m\n timeout client 1m\n timeout server 1m\n",
        "nginx.conf": "load_module /usr/lib/nginx/modules/ngx_stream_module.so;\n"
        "daemon off; master_process off; pid nginx.pid; events {}\nstream {\n",
        "bundle.pem": open("site.pem").read() + open("site.key").read(),
    }
    for ours, haproxy, nginx in ([port + lossy for port in PORTS.values()] for lossy in (0, 2)):
        texts["hsm.toml"] += (
            f"[[stream]]\nlisten = ['127.0.0.1:{ours}']\nhost = 'example.org'\n"
            f"cert = '{directory}/site.pem'\nto = 'tcp://127.0.0.1:{ours + 1}'\n"
        )
        texts["haproxy.cfg"] += (
            f"listen l{haproxy}\n bind 127.0.0.1:{haproxy} ssl crt bundle.pem\n"
            f" server s 127.0.0.1:{haproxy + 1}\n"
        )
        texts["nginx.conf"] += (
            f"server {{ listen 127.0.0.1:{nginx} ssl; proxy_pass 127.0.0.1:{nginx + 1};\n"
            "ssl_protocols TLSv1.2 TLSv1.3; ssl_certificate site.pem;\n"
            "ssl_certificate_key site.key; }\n"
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
    ports = ", ".join(f"{port + 2}, {port + 3}" for port in PORTS.values())
    # A lost SYN would only cost a second.
    drop = f"{{ {ports} }} tcp flags & syn == 0 numgen random mod 100 < 2 drop"
    rules = (
        "table ip loss { chain input { type filter hook input priority 0\n"
        f"tcp dport {drop}\ntcp sport {drop}\n}}\n}}"
    )
    subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)


def connect(port, version):
    context = ssl.create_default_context(cafile="site.pem")
    context.minimum_version = context.maximum_version = version
    tcp = socket.create_connection(("127.0.0.1", port), TIMEOUT)
    return context.wrap_socket(tcp, server_hostname="example.org")


def send(connection, case):
    """Sends and closes. It never reads, except for the reply to `close_notify`."""
    try:
        # A session ticket, if there is one, arrives meanwhile.
        time.sleep(0.02)
        connection.sendall(LINE * case.lines)
        if case.end == "close_notify":
            connection.unwrap()
    except OSError:
        pass
    connection.close()


async def read_buffered(connection):
    """asyncio reads ahead, and discards its buffer after a reset."""
    reader, writer = await asyncio.open_connection(sock=connection)
    received = 0
    try:
        while line := await reader.readline():
            received += len(line)
            if received <= 200 * len(LINE):
                await asyncio.sleep(0.0005)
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
    client = connect(port, case.version)
    if case.sender == "client":
        # HAProxy may not connect until the client sends.
        sender = threading.Thread(target=send, args=(client, case))
        sender.start()
        listener.settimeout(3 if port >= PORTS["HAProxy"] else TIMEOUT)
        try:
            receiver = listener.accept()[0]
        except TimeoutError:
            return 0
    else:
        listener.settimeout(TIMEOUT)
        sender = threading.Thread(target=send, args=(listener.accept()[0], case))
        sender.start()
        receiver = client
    receiver.settimeout(TIMEOUT)
    received = receive(receiver, case)
    sender.join()
    return received


def run_cases(name, loss, results):
    port = PORTS[name] + 2 * loss
    deadline = time.monotonic() + TIMEOUT
    listener = socket.create_server(("127.0.0.1", port + 1))
    first = Case("server", ssl.TLSVersion.TLSv1_3, 1, "close", "reads", loss)
    while True:
        try:
            transfer(port, listener, first)
            break
        except OSError:
            assert time.monotonic() < deadline, f"{name} does not start"
            time.sleep(0.1)
    for index, case in enumerate(cases):
        if case.loss == loss:
            results[index][name] = transfer(port, listener, case)


kinds = [
    Case(*values)
    for values in itertools.product(
        ["client", "server"],
        [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3],
        [200, 500, 10_000],
        ["close", "close_notify"],
        ["reads", "pauses", "buffers"],
        [False, True],
    )
]
# The server has no TLS, and asyncio can't adopt a TLS socket.
kinds = [
    it for it in kinds if it.sender == "client" or (it.end == "close" and it.reader != "buffers")
]
if only := os.environ.get("HSM_TEST_CASES"):
    kinds = [it for it in kinds if all(word in str(it) for word in only.split())]
random.Random(seed).shuffle(kinds)
cases = list(itertools.islice(itertools.cycle(kinds), count))

lose_packets()
proxies = start_proxies()
results = [{} for _ in cases]
try:
    threads = [
        threading.Thread(target=run_cases, args=(name, loss, results))
        for name in PORTS
        for loss in (False, True)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
finally:
    for proxy in proxies:
        proxy.kill()
        proxy.wait()

incomplete = collections.Counter({name: 0 for name in PORTS})
for case, received in zip(cases, results):
    incomplete.update(name for name in PORTS if received[name] != case.lines * len(LINE))
    if received["hsm-proxy"] != case.lines * len(LINE):
        print(case, received)
print(f"incomplete transfers of {len(cases)}:", dict(incomplete))
sys.exit(incomplete["hsm-proxy"] > 0)
