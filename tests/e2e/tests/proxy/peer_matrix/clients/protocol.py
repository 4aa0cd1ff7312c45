"""The driver protocol of the Python clients."""

import asyncio
import hashlib
import sys
from pathlib import Path


async def serve(exchange):
    async def answer(number, action, url, file, rate):
        body = None if action == "get" else Path(file).read_bytes()
        try:
            print(number, *await exchange(action, url, body, int(rate)), flush=True)
        except Exception as error:
            print(number, repr(error), flush=True)

    print("ready", flush=True)
    async with asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            tasks.create_task(answer(*line.split()))


async def digest(chunks, rate):
    state = hashlib.sha256()
    async for chunk in chunks:
        state.update(chunk)
        if rate:
            await asyncio.sleep(len(chunk) / rate)
    return state.hexdigest()
