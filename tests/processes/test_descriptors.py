"""Raft keeps running on a node that has few or no file descriptors left."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from casty.network.listener import RESERVE_MIN
from tests.processes.nodes import STABLE, NodeProcess, limit_resource, node
from tests.support import run
from tests.support.peers import Peer, wait_closed

pytestmark = [pytest.mark.processes, pytest.mark.timeout(150)]

DESCRIPTORS = 128
IDLE = 220
"""The number of idle connections to open, which far exceeds `DESCRIPTORS` and `PENDING_HELLOS_MAX`."""

FEW_DESCRIPTORS = limit_resource("RLIMIT_NOFILE", DESCRIPTORS)
TWO_NODES = ("--expected-cluster-size", "2", *STABLE)


class IdleConnections:
    """A set of idle connections to a node. They claim to be members, because clients have a lower limit."""

    def __init__(self, target: NodeProcess) -> None:
        self.open: list[Peer] = []
        self.refused = 0
        self._node = target

    async def open_one(self) -> None:
        """Open one more connection, and record whether the node accepted or closed it."""
        peer = await self._node.connect(f"idle{len(self.open) + self.refused}")
        try:
            await peer.greet(member=True, expected_size=2)
            self.open.append(peer)
        except AssertionError, ConnectionError:
            self.refused += 1
            peer.close()
            await wait_closed(peer)

    async def close_all(self) -> None:
        for peer in self.open:
            peer.close()
        for peer in self.open:
            await wait_closed(peer)
        self.open.clear()


@contextlib.asynccontextmanager
async def two_nodes(folder: Path, **first: Any) -> AsyncIterator[tuple[NodeProcess, NodeProcess, Peer, Peer]]:
    """Start a cluster of two nodes, of which the first has few file descriptors.

    Yield both nodes and a connected peer of each. `first` holds extra options for starting the first node.
    """
    extra = first.pop("arguments", ())
    async with node(folder, *extra, *TWO_NODES, under=FEW_DESCRIPTORS, **first) as limited:
        await limited.ready()
        async with node(folder, *TWO_NODES, "--seeds", limited.listen, node_id="n2") as unlimited:
            await unlimited.ready()
            peers = [await each.connect(f"peer{number}") for number, each in enumerate((limited, unlimited))]
            for peer in peers:
                await peer.greet()
            yield limited, unlimited, peers[0], peers[1]
            for peer in peers:
                peer.close()
                await wait_closed(peer)


async def commit_command(*peers: Peer) -> int:
    """Commit a command through whichever peer's node is the leader, and return its log index."""
    number = 1
    while True:
        for peer in peers:
            payload = await peer.ask(
                "$kv", {"op": "put", "key": "k", "value": number}, number, timeout_ms=20_000
            )
            if payload["value"]["ok"]:
                return int(payload["value"]["index"])
            number += 1
        await asyncio.sleep(0.05)


async def status(peer: Peer) -> dict[str, Any]:
    payload = await peer.ask("$raft", {"op": "status"}, 77)
    return dict(payload["value"])


@pytest.mark.slow
def test_idle_connections_take_no_descriptor_that_raft_needs(tmp_path: Path) -> None:
    """PEER-5: The node closes the connections above its limit and logs this once. The others stay open."""

    async def main() -> None:
        async with two_nodes(tmp_path) as (limited, _, limited_peer, unlimited_peer):
            first = await commit_command(limited_peer, unlimited_peer)
            term = (await status(unlimited_peer))["term"]
            idle = IdleConnections(limited)
            for _ in range(IDLE):
                await idle.open_one()
            assert idle.refused > IDLE - DESCRIPTORS + RESERVE_MIN
            assert len(idle.open) > DESCRIPTORS // 2

            assert await commit_command(limited_peer, unlimited_peer) > first
            assert (await limited_peer.ask("$raft", {"op": "snapshot"}, 78))["value"] == {"ok": True}
            assert (await status(unlimited_peer))["term"] == term  # Raft kept its connections
            assert limited.log.count("this node is rejecting new connections: ") == 1
            assert "lost node n2" not in limited.log
            assert "Traceback" not in limited.log

            await idle.close_all()
            while idle.open == []:
                await idle.open_one()
            await idle.close_all()
            assert limited.log.count("new connections") == 1

    run(main(), timeout=120)


@pytest.mark.extended
def test_a_process_without_descriptors_accepts_again_when_it_has_one(tmp_path: Path) -> None:
    """While `accept` fails, new connections wait in the kernel, the node says so once, and Raft continues."""

    async def main() -> None:
        own = ("--node-id", "n1", "--persistence-dir", str(tmp_path / "n1"))
        async with two_nodes(tmp_path, arguments=own, module="tests.processes.hoarder") as nodes:
            limited, _, limited_peer, unlimited_peer = nodes
            await commit_command(limited_peer, unlimited_peer)
            term = (await status(unlimited_peer))["term"]
            limited.write_line("hoard")
            assert (await limited.read_line()).startswith("HOARDED ")
            waiting = [await limited.connect(f"waiting{number}") for number in range(5)]
            greeted = [asyncio.create_task(peer.greet()) for peer in waiting]
            while "this node has paused accepting connections: " not in limited.log:
                await commit_command(limited_peer, unlimited_peer)
            limited.write_line("let go")
            assert await limited.read_line() == "LET GO\n"
            await asyncio.gather(*greeted)
            assert (await status(waiting[0]))["term"] == term
            assert (await status(unlimited_peer))["term"] == term
            assert limited.log.count("has paused accepting connections: [Errno 24]") == 1
            assert "Traceback" not in limited.log
            for peer in waiting:
                peer.close()
                await wait_closed(peer)

    run(main(), timeout=120)
