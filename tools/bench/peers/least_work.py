"""The least work that each operation needs. No system that does the operation can be faster."""

from __future__ import annotations

import asyncio
import os
import ssl
import tempfile
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, cast

import msgpack

from bench.counters import KEYS, Counters
from bench.worker import Options, Roles, Worker, colleague


@asynccontextmanager
async def client(options: Options) -> AsyncIterator[Counters]:
    """One frame, one entry and one fdatasync on each server for all calls of a loop iteration.

    Each message, state and reply is encoded by itself, as for an actor. There are no elections or sessions.
    """
    async with AsyncExitStack() as stack:
        followers = [
            await stack.enter_async_context(await colleague("least_work", "follower", options))
            for _ in range(options["nodes"] - 1)
        ]
        first = await colleague("least_work", "leader", options, followers=[each.listen for each in followers])
        await stack.enter_async_context(first)
        calls, names = Calls(), [f"c/k{key}" for key in range(KEYS)]
        await _connect(first.listen, options, calls.link)

        async def servers() -> Roles:
            return {"leader": [first.pid], "follower": [each.pid for each in followers]}

        yield Counters(lambda key: calls.ask(names[key], 1), lambda key: calls.ask(names[key], None), servers)


@asynccontextmanager
async def leader(options: Options, followers: list[str]) -> AsyncIterator[Worker]:
    with tempfile.TemporaryFile() as file:
        node = Leader(file.fileno())
        node.followers = [await _connect(each, options, Link(node.confirm)) for each in followers]
        yield Worker(ready=await _listen(options, lambda: Link(node.run)))


@asynccontextmanager
async def follower(options: Options) -> AsyncIterator[Worker]:
    states: dict[str, bytes] = {}
    with tempfile.TemporaryFile() as file:

        def store(link: Link, message: Any) -> None:
            index, entry = message
            if entry:
                _save(file.fileno(), entry)
            link.send(index)
            if entry:
                states.update(msgpack.unpackb(entry))

        yield Worker(ready=await _listen(options, lambda: Link(store)))


class Link(asyncio.Protocol):
    """A connection that gives each message to a function."""

    def __init__(self, receive: Callable[[Link, Any], None]) -> None:
        self._receive = receive
        self._unpacker = msgpack.Unpacker()
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._unpacker.feed(data)
        for message in self._unpacker:
            self._receive(self, message)

    def send(self, message: object) -> None:
        assert self._transport is not None
        self._transport.write(msgpack.packb(message))


class Calls:
    """Sends the calls of one loop iteration together. Their replies come in the same order."""

    def __init__(self) -> None:
        self.link = Link(self._answer)
        self._loop = asyncio.get_running_loop()
        self._batch: list[tuple[str, bytes]] = []
        self._open: deque[asyncio.Future[Any]] = deque()

    def ask(self, name: str, amount: int | None) -> asyncio.Future[Any]:
        """Without an amount, it is a query."""
        if not self._batch:
            self._loop.call_soon(self._flush)
        self._batch.append((name, msgpack.packb(amount)))
        self._open.append(self._loop.create_future())
        return self._open[-1]

    def _flush(self) -> None:
        self.link.send(self._batch)
        self._batch.clear()

    def _answer(self, _: Link, replies: list[bytes]) -> None:
        for reply in replies:
            self._open.popleft().set_result(msgpack.unpackb(reply))


class Leader:
    """Answers a batch when a majority has synced it. For queries, a majority only answers."""

    def __init__(self, descriptor: int) -> None:
        self.followers: list[Link] = []
        self._descriptor = descriptor
        self._states: dict[str, bytes] = {}
        self._index = 0
        self._waiting: dict[int, tuple[Link, list[bytes], set[Link]]] = {}

    def run(self, caller: Link, batch: list[tuple[str, bytes]]) -> None:
        changed: dict[str, bytes] = {}
        replies: list[bytes] = []
        for name, message in batch:
            state: Any = msgpack.unpackb(self._states[name]) if name in self._states else {"total": 0}
            if amount := msgpack.unpackb(message):
                state["total"] += amount
                self._states[name] = changed[name] = msgpack.packb(state)
            replies.append(msgpack.packb(state["total"]))
        self._index += 1
        self._waiting[self._index] = (caller, replies, set())
        entry = msgpack.packb(changed) if changed else b""
        for each in self.followers if entry else self.followers[: len(self.followers) // 2]:
            each.send((self._index, entry))
        if entry:
            _save(self._descriptor, entry)
        self.confirm(caller, self._index)  # the caller's link stands for this server

    def confirm(self, server: Link, index: int) -> None:
        if index in self._waiting:
            caller, replies, confirmed = self._waiting[index]
            confirmed.add(server)
            if len(confirmed) > len(self.followers) // 2:
                del self._waiting[index]
                caller.send(replies)


def _save(descriptor: int, data: bytes) -> None:
    os.write(descriptor, data)
    os.fdatasync(descriptor)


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
        echo = await _connect(server.listen, options, EchoClient())

        async def ask(count: int) -> None:
            for _ in range(count):
                await echo.ask(-1)

        yield Worker({"ask": ask}, others={"server": [server.pid]})


@asynccontextmanager
async def server(options: Options) -> AsyncIterator[Worker]:
    yield Worker(ready=await _listen(options, EchoServer))


async def _listen(options: Options, protocol: Callable[[], asyncio.Protocol]) -> str:
    context = None
    if folder := options["tls"]:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(f"{folder}/n1.pem")
    listener = await asyncio.get_running_loop().create_server(protocol, "127.0.0.1", 0, ssl=context)
    host, port = listener.sockets[0].getsockname()
    return f"{host}:{port}"


@asynccontextmanager
async def log(options: Options) -> AsyncIterator[Worker]:
    """One echoed message and one fdatasync for all commands that wait. For a read, one echoed message."""
    async with await colleague("least_work", "server", options) as server:
        echo = await _connect(server.listen, options, EchoClient())
        with tempfile.TemporaryFile() as file:
            works = {
                "append": Batches(echo, file.fileno(), options).commit,
                "read": Batches(echo, None, options).commit,
            }
            yield Worker(works, others={"follower": [server.pid]}, role="leader")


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
                _save(self._descriptor, msgpack.packb(commands))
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


async def _connect[P: asyncio.Protocol](address: str, options: Options, protocol: P) -> P:
    host, port = address.split(":")
    context = ssl.create_default_context(cafile=f"{options['tls']}/authority.pem") if options["tls"] else None
    await asyncio.get_running_loop().create_connection(lambda: protocol, host, int(port), ssl=context)
    return protocol
