"""aioquic has no pool and ignores GOAWAY, so only concurrent requests share a connection."""

import asyncio
from urllib.parse import urlsplit

from aioquic.asyncio import QuicConnectionProtocol
from aioquic.h3.connection import H3_ALPN, H3Connection
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import ConnectionTerminated, StreamReset
from protocol import digest, serve

connections = {}


class Connection(QuicConnectionProtocol):
    def __init__(self, host):
        settings = QuicConfiguration(alpn_protocols=H3_ALPN, server_name=host, cafile="ca.crt")
        super().__init__(QuicConnection(configuration=settings))
        self.http = H3Connection(self._quic)
        self.streams = {}

    def quic_event_received(self, event):
        for part in self.http.handle_event(event):
            if part.stream_id in self.streams:
                self.streams[part.stream_id].put_nowait(part)
        for stream, parts in self.streams.items():
            is_reset = isinstance(event, StreamReset) and event.stream_id == stream
            if is_reset or isinstance(event, ConnectionTerminated):
                parts.put_nowait(ConnectionError(event))

    def send(self, headers, body):
        stream = self._quic.get_next_available_stream_id()
        self.streams[stream] = asyncio.Queue()
        encoded = [(name.encode(), value.encode()) for name, value in headers.items()]
        self.http.send_headers(stream, encoded, end_stream=not body)
        if body:
            self.http.send_data(stream, body, end_stream=True)
        self.transmit()
        return stream

    async def receive(self, stream):
        while not isinstance(part := await self.streams[stream].get(), Exception):
            yield part
            if part.stream_ended:
                return
        raise part


async def connect(url):
    transport, connection = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: Connection(url.hostname), remote_addr=(url.hostname, url.port)
    )
    connection.connect(transport.get_extra_info("peername"))
    await connection.wait_connected()
    return connection


async def exchange(action, url, body, rate):
    url = urlsplit(url)
    if url.netloc not in connections:
        connections[url.netloc] = asyncio.create_task(connect(url))
    connection = await connections[url.netloc]
    headers = {":method": "POST" if body else "GET", ":scheme": "https", ":authority": url.netloc}
    headers[":path"] = f"{url.path}?{url.query}"
    if action == "post":
        headers["content-length"] = str(len(body))
    stream = connection.send(headers, body)
    try:
        parts = connection.receive(stream)
        status = "1xx"
        while status.startswith("1"):
            status = dict((await anext(parts)).headers)[b":status"].decode()
        return 3, status, await digest((part.data async for part in parts), rate)
    finally:
        del connection.streams[stream]
        if not connection.streams:
            del connections[url.netloc]
            connection.close()


asyncio.run(serve(exchange))
