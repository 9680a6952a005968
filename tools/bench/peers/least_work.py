"""The least work that each operation needs. No system that does the operation can be faster."""

from __future__ import annotations

import asyncio
import os
import ssl
import tempfile
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, cast

import msgpack

from bench.worker import Options, Worker, colleague


@asynccontextmanager
async def local(options: Options) -> AsyncIterator[Worker]:
    """A deque and a coroutine call; a future and one iteration of the event loop; an object and a future."""
    yield Worker({"send": _send, "ask": _ask, "spawn": _spawn})


async def _send(count: int) -> None:
    mailbox: deque[int] = deque()
    total = 0

    async def receive(message: int) -> None:
        nonlocal total
        total += message

    for number in range(count):
        mailbox.append(number)
        await receive(mailbox.popleft())


async def _ask(count: int) -> None:
    loop = asyncio.get_running_loop()
    for _ in range(count):
        future: asyncio.Future[int] = loop.create_future()
        loop.call_soon(future.set_result, 1)
        await future


async def _spawn(count: int) -> None:
    actors: dict[int, deque[int]] = {}
    for number in range(count):
        actors[number] = deque()
        await _ask(1)
        del actors[number]


@asynccontextmanager
async def remote(options: Options) -> AsyncIterator[Worker]:
    """A server that unpacks each message, packs it again and sends it back."""
    async with await colleague("least_work", "server", options) as server:
        echo = await _connect(server.listen, options)

        async def ask(count: int) -> None:
            for _ in range(count):
                await echo.ask(-1)

        yield Worker({"ask": ask}, others={"server": [server.pid]})


@asynccontextmanager
async def server(options: Options) -> AsyncIterator[Worker]:
    context = None
    if folder := options["tls"]:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(f"{folder}/n1.pem")
    listener = await asyncio.get_running_loop().create_server(EchoServer, "127.0.0.1", 0, ssl=context)
    host, port = listener.sockets[0].getsockname()
    yield Worker(ready=f"{host}:{port}")


@asynccontextmanager
async def log(options: Options) -> AsyncIterator[Worker]:
    """One echoed message and one fdatasync for all commands that wait. For a read, one echoed message."""
    async with await colleague("least_work", "server", options) as server:
        echo = await _connect(server.listen, options)
        with tempfile.TemporaryFile() as file:
            works = {name: Batches(echo, file.fileno(), options).commit for name in ("append", "execute")}
            reads = Batches(echo, None, options)
            yield Worker(works | {"read": reads.commit}, others={"follower": [server.pid]}, role="leader")


class Batches:
    """Group commit: what comes while one batch is on its way goes into the next."""

    def __init__(self, echo: EchoClient, descriptor: int | None, options: Options) -> None:
        self._echo = echo
        self._descriptor = descriptor
        self._command = options["command"]
        self._waiting: list[asyncio.Future[None]] = []
        self._sending: asyncio.Task[None] | None = None

    async def commit(self, count: int) -> None:
        for _ in range(count):
            done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.append(done)
            if self._sending is None:
                self._sending = asyncio.create_task(self._send())
            await done

    async def _send(self) -> None:
        while self._waiting:
            batch, self._waiting = self._waiting, []
            if self._descriptor is None:
                await self._echo.ask(len(batch))
            else:
                commands = [self._command] * len(batch)
                await self._echo.ask(commands)
                os.write(self._descriptor, msgpack.packb(commands))
                os.fdatasync(self._descriptor)
            for done in batch:
                done.set_result(None)
        self._sending = None


class EchoServer(asyncio.Protocol):
    """Sends each message back."""

    def __init__(self) -> None:
        self._unpacker = msgpack.Unpacker()
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._unpacker.feed(data)
        assert self._transport is not None
        self._transport.write(b"".join(msgpack.packb(message) for message in self._unpacker))


class EchoClient(asyncio.Protocol):
    """Sends numbered messages, and matches the answers by number."""

    def __init__(self) -> None:
        self._unpacker = msgpack.Unpacker()
        self._transport: asyncio.Transport | None = None
        self._open: dict[int, asyncio.Future[Any]] = {}
        self._next = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._unpacker.feed(data)
        for number, value in self._unpacker:
            self._open.pop(number).set_result(value)

    async def ask(self, value: object) -> object:
        assert self._transport is not None
        self._next += 1
        future = self._open[self._next] = asyncio.get_running_loop().create_future()
        self._transport.write(msgpack.packb([self._next, value]))
        return await future


async def _connect(address: str, options: Options) -> EchoClient:
    host, port = address.split(":")
    context = ssl.create_default_context(cafile=f"{options['tls']}/authority.pem") if options["tls"] else None
    _, client = await asyncio.get_running_loop().create_connection(EchoClient, host, int(port), ssl=context)
    return client
