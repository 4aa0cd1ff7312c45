"""Makes three requests at once on each of two connections. Arguments: port, file of the CA."""

import asyncio
import sys

from aioquic.asyncio import QuicConnectionProtocol, connect
from aioquic.h3.connection import H3_ALPN, H3Connection
from aioquic.h3.events import DataReceived
from aioquic.quic.configuration import QuicConfiguration


class Client(QuicConnectionProtocol):
    def __init__(self, *arguments, **named):
        super().__init__(*arguments, **named)
        self.http = H3Connection(self._quic)
        self.responses = {}

    def quic_event_received(self, event):
        for part in self.http.handle_event(event):
            pieces, done = self.responses[part.stream_id]
            if isinstance(part, DataReceived):
                pieces.append(part.data)
            else:
                pieces.append(dict(part.headers)[b":status"])
            if part.stream_ended:
                done.set_result((pieces[0].decode(), b"".join(pieces[1:]).decode()))

    def request(self, path, body=b"", fields=()):
        stream = self._quic.get_next_available_stream_id()
        head = [(b":method", b"POST" if body else b"GET"), (b":scheme", b"https")]
        head += [(b":authority", b"localhost"), (b":path", path), *fields]
        self.http.send_headers(stream, head, end_stream=not body)
        if body:
            self.http.send_data(stream, body, end_stream=True)
        self.responses[stream] = ([], asyncio.get_running_loop().create_future())
        self.transmit()
        return self.responses[stream][1]


async def main(port, ca):
    tickets = [None]
    for _ in range(2):
        settings = QuicConfiguration(
            alpn_protocols=H3_ALPN, server_name="localhost", session_ticket=tickets[-1]
        )
        settings.load_verify_locations(ca)
        async with connect(
            "::1",
            port,
            configuration=settings,
            create_protocol=Client,
            session_ticket_handler=tickets.append,
        ) as client:
            print("resumed:", client._quic.tls.session_resumed)
            upload, download, (status, head) = await asyncio.gather(
                client.request(b"/upload", b"u" * 300_000),
                client.request(b"/bytes/5"),
                client.request(b"/head", fields=[(b"cookie", b"a=1"), (b"cookie", b"b=2")]),
            )
            print(upload[0], upload[1].strip())
            print(*download)
            print(status, *(line for line in head.splitlines() if line.startswith("cookie")))


asyncio.run(asyncio.wait_for(main(int(sys.argv[1]), sys.argv[2]), 100))
