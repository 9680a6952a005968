"""The benchmark adapter for etcd, with a client that calls it over gRPC."""

import asyncio
import json
import tempfile
import urllib.request
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any, Final

import grpc

from bench.counters import KEYS, Counters
from bench.worker import Options, Roles, Worker, free_ports, repeated

PUT: Final = "/etcdserverpb.KV/Put"
RANGE: Final = "/etcdserverpb.KV/Range"


@asynccontextmanager
async def client(options: Options) -> AsyncIterator[Counters]:
    """Set up the counter workload. etcd has no increment, so each put counts as one, and a key's version is its
    total.
    """
    gets = [field(1, f"c/k{key}") for key in range(KEYS)]
    puts = [get + field(2, "1") for get in gets]
    async with connected(options) as (leader, _, roles):
        call_put = leader.unary_unary(PUT)
        call_range = leader.unary_unary(RANGE)

        async def read(key: int) -> int:
            version: int = value_of(value_of(await call_range(gets[key]), 2), 4)  # RangeResponse.kvs.version
            return version

        async def processes() -> Roles:
            return roles

        yield Counters(lambda key: call_put(puts[key]), read, processes)


@asynccontextmanager
async def log(options: Options) -> AsyncIterator[Worker]:
    key = options["command"]["key"]
    value = options["command"]["value"]
    put = field(1, key) + field(2, value)
    async with connected(options) as (leader, followers, roles):
        put_on_leader = leader.unary_unary(PUT)
        workloads = dict.fromkeys(("execute", "append"), repeated(lambda: put_on_leader(put)))
        if followers:
            put_on_follower = followers[0].unary_unary(PUT)
            workloads["forward"] = repeated(lambda: put_on_follower(put))
        yield Worker(workloads, others=roles, role="client")


@asynccontextmanager
async def connected(options: Options) -> AsyncIterator[tuple[Any, list[Any], Roles]]:
    """Run an etcd cluster, and yield gRPC channels to its leader and followers, and the process ids by role.

    Calls on these channels take and return serialized Protocol Buffers messages.
    """
    ports = free_ports(options["nodes"])
    async with servers(ports) as pids, AsyncExitStack() as stack:
        leader = await asyncio.to_thread(find_leader, ports)
        roles = {"leader": [pids.pop(leader)], "follower": pids}
        channels = [
            await stack.enter_async_context(grpc.aio.insecure_channel(f"127.0.0.1:{port}")) for port in ports
        ]
        leader_channel = channels.pop(leader)
        yield leader_channel, channels, roles


def value_of(message: bytes, wanted: int) -> Any:
    """Return the first field numbered `wanted` in a Protocol Buffers message, as an int or bytes.

    Raises:
        ValueError: The message has no such field.
    """
    at = 0
    while at < len(message):
        tag = message[at]
        number = 0
        shift = 0
        at += 1
        while message[at] > 127:
            number |= (message[at] & 127) << shift
            at = at + 1
            shift = shift + 7
        number |= message[at] << shift
        at += 1
        has_length = tag & 7 == 2
        if tag >> 3 == wanted:
            return message[at : at + number] if has_length else number
        at += number if has_length else 0
    raise ValueError(f"etcd's response has no field {wanted}")


def field(number: int, text: str) -> bytes:
    """Encode a string as the Protocol Buffers field with the given number."""
    data = text.encode()
    size = bytearray()
    length = len(data)
    while length > 127:
        size.append(length & 127 | 128)
        length >>= 7
    return bytes([number << 3 | 2, *size, length]) + data


@asynccontextmanager
async def servers(clients: list[int]) -> AsyncIterator[list[int]]:
    """Run an etcd cluster with one server per given client port, and yield their process ids."""
    peers = free_ports(len(clients))
    members = ",".join(f"e{at}=http://127.0.0.1:{port}" for at, port in enumerate(peers))
    with tempfile.TemporaryDirectory() as folder:
        running: list[asyncio.subprocess.Process] = []
        try:
            for at, (client, peer) in enumerate(zip(clients, peers, strict=True)):
                arguments = {
                    "name": f"e{at}",
                    "data-dir": f"{folder}/e{at}",
                    "listen-client-urls": f"http://127.0.0.1:{client}",
                    "advertise-client-urls": f"http://127.0.0.1:{client}",
                    "listen-peer-urls": f"http://127.0.0.1:{peer}",
                    "initial-advertise-peer-urls": f"http://127.0.0.1:{peer}",
                    "initial-cluster": members,
                    "log-level": "error",
                }
                command = [f"--{name}={value}" for name, value in arguments.items()]
                quiet = asyncio.subprocess.DEVNULL
                running.append(
                    await asyncio.create_subprocess_exec(
                        "etcd", *command, stdin=quiet, stdout=quiet, stderr=quiet
                    )
                )
            yield [server.pid for server in running]
        finally:
            for server in running:
                with suppress(ProcessLookupError):
                    server.terminate()
            await asyncio.gather(*(server.wait() for server in running))


def find_leader(ports: list[int]) -> int:
    """Wait until an etcd server is the leader, and return its index in `ports`."""
    while True:
        for at, port in enumerate(ports):
            request = urllib.request.Request(f"http://127.0.0.1:{port}/v3/maintenance/status", b"{}")
            with suppress(OSError), urllib.request.urlopen(request, timeout=2) as answer:
                status = json.load(answer)
                if status.get("leader") == status["header"]["member_id"]:
                    return at
