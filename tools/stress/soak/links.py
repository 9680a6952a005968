"""Proxies that can cut a node off. Unlike the suite's, they pass bytes without reading them, so TLS works."""

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import NamedTuple

import psutil

from stress.nodes import Nodes


class _Cut(NamedTuple):
    process: psutil.Process
    ports: set[int]
    """The local ports of the process. Only they tell a proxy who has dialed it."""
    healed: asyncio.Event


class Links:
    """One proxy for each node, at an address that stays the same when the node restarts."""

    def __init__(self, nodes: Nodes) -> None:
        self.addresses: dict[str, str] = {}
        self._nodes = nodes
        self._servers: list[asyncio.Server] = []
        self._cuts: dict[str, _Cut] = {}

    async def listen(self, name: str) -> None:
        server = await asyncio.start_server(partial(self._serve, name), "127.0.0.1", 0)
        self._servers.append(server)
        self.addresses[name] = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    def close(self) -> None:
        for server in self._servers:
            server.close()
            server.abort_clients()

    @contextmanager
    def cut_off(self, name: str) -> Iterator[None]:
        """Hold back the bytes to and from a node during the block. After a partition, TCP delivers them too."""
        self._cuts[name] = _Cut(psutil.Process(self._nodes.running[name].pid), set(), asyncio.Event())
        self._find_ports()
        try:
            yield
        finally:
            self._cuts.pop(name).healed.set()

    def _find_ports(self) -> None:
        for cut in self._cuts.values():
            cut.ports.update(each.laddr.port for each in cut.process.net_connections("tcp4"))

    async def _serve(self, name: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            if name not in self._nodes.running:
                return
            self._find_ports()
            host, _, port = self._nodes.running[name].listen.rpartition(":")
            node_reader, node_writer = await asyncio.open_connection(host, int(port))
            copy = partial(self._copy, name, writer.get_extra_info("peername")[1])
            await asyncio.gather(copy(reader, node_writer), copy(node_reader, writer))

    async def _copy(
        self, target: str, source_port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(1 << 16):
                for name, cut in list(self._cuts.items()):
                    if name == target or source_port in cut.ports:
                        await cut.healed.wait()
                writer.write(data)
                await writer.drain()
