import asyncio
import os

import httpx
from protocol import digest, serve

client = httpx.AsyncClient(
    http2=os.environ["VERSION"] == "2", verify="ca.crt", timeout=None, limits=httpx.Limits()
)


async def stream(body):
    for start in range(0, len(body), 65536):
        yield body[start : start + 65536]


async def exchange(action, url, body, rate):
    content = stream(body) if action == "chunked" else body
    async with client.stream("POST" if body else "GET", url, content=content) as response:
        version = response.http_version.removeprefix("HTTP/")
        return version, response.status_code, await digest(response.aiter_raw(), rate)


asyncio.run(serve(exchange))
