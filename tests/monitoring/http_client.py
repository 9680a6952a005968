"""An HTTP client for a node's monitoring port, and an actor whose mailbox fills up."""

import asyncio
from contextlib import closing
from typing import Any

from casty import Actor, Context
from casty.node.address import Address
from tests.cluster.harness import within


async def request(address: Address, data: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*address)
    with closing(writer):
        writer.write(data)
        try:
            return await within(reader.read())
        except ConnectionError:
            return b""


async def get(address: Address, path: str, method: str = "GET") -> tuple[int, str]:
    answer = await request(address, f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    return int(answer.split()[1]), answer.partition(b"\r\n\r\n")[2].decode()


class Stuck(Actor[Any]):
    async def receive(self, msg: asyncio.Event, ctx: Context[Any]) -> None:
        await msg.wait()
