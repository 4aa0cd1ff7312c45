"""Retires spare connection ids, but keeps the first. Arguments: port, file of the CA."""

import asyncio
import sys

from aioquic.asyncio import connect
from aioquic.h3.connection import H3_ALPN
from aioquic.quic.configuration import QuicConfiguration


async def main(port, ca):
    settings = QuicConfiguration(alpn_protocols=H3_ALPN, server_name="localhost")
    settings.load_verify_locations(ca)
    async with connect("::1", port, configuration=settings) as client:
        quic = client._quic
        retired = 0
        while retired < 100:
            while quic._peer_cid_available and retired < 100:
                quic._retire_peer_cid(quic._peer_cid_available.pop())
                retired += 1
            await client.ping()
        await client.ping()
        print("retired", retired, "ids")


asyncio.run(asyncio.wait_for(main(int(sys.argv[1]), sys.argv[2]), 60))
