"""Pickle over asyncio streams, which checks nothing and so shows about the least that an echo can cost."""

import asyncio
import pickle
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

from bench.payloads import echoing, make_document, make_orders, make_statement, make_users
from bench.worker import Options, Worker, start_worker


async def send(writer: asyncio.StreamWriter, value: object) -> None:
    data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    writer.write(len(data).to_bytes(4) + data)
    await writer.drain()


async def receive(reader: asyncio.StreamReader) -> object:
    size = int.from_bytes(await reader.readexactly(4))
    return pickle.loads(await reader.readexactly(size))


@asynccontextmanager
async def echo(options: Options) -> AsyncIterator[Worker]:
    async with await start_worker("pickle_streams", "server", options) as child:
        token, port = child.listen.split(":")
        reader, writer = await asyncio.open_connection("127.0.0.1", int(port))
        writer.write(token.encode())

        async def call(value: object) -> object:
            await send(writer, value)
            return await receive(reader)

        with closing(writer):
            workloads = {
                "document": await echoing(call, make_document()),
                "dataclasses": await echoing(call, make_orders()),
                "models": await echoing(call, make_users()),
                "validators": await echoing(call, make_statement()),
            }
            yield Worker(workloads, others={"server": [child.pid]})


@asynccontextmanager
async def server(options: Options) -> AsyncIterator[Worker]:
    token = secrets.token_hex()  # unpickling runs code, so other users of the machine must not reach it

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError):
            if secrets.compare_digest(await reader.readexactly(len(token)), token.encode()):
                while True:
                    await send(writer, await receive(reader))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as listener:
        yield Worker(ready=f"{token}:{listener.sockets[0].getsockname()[1]}")
