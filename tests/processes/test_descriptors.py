"""File descriptors run out, or nearly: Raft continues on this node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from casty.network.listener import RESERVE_MIN
from tests.processes.nodes import STABLE, NodeProcess, limited, node
from tests.support import run
from tests.support.peers import Peer, gone

pytestmark = [pytest.mark.processes, pytest.mark.timeout(150)]

DESCRIPTORS = 128
IDLE = 220
"""Far more than there are descriptors, and than PENDING_HELLOS_MAX."""

FEW = limited("RLIMIT_NOFILE", DESCRIPTORS)
TWO = ("--expected-cluster-size", "2", *STABLE)


class Crowd:
    """Connections that do nothing. They say that they are members, because those of clients have a lower
    limit."""

    def __init__(self, crowded: NodeProcess) -> None:
        self.open: list[Peer] = []
        self.refused = 0
        self._node = crowded

    async def grow(self) -> None:
        """One more, which the node may accept or close."""
        peer = await self._node.connect(f"idle{len(self.open) + self.refused}")
        try:
            await peer.greet(member=True, expected_size=2)
            self.open.append(peer)
        except (AssertionError, ConnectionError):
            self.refused += 1
            peer.close()
            await gone(peer)

    async def leave(self) -> None:
        for peer in self.open:
            peer.close()
        for peer in self.open:
            await gone(peer)
        self.open.clear()


@contextlib.asynccontextmanager
async def two_nodes(folder: Path, **first: Any) -> AsyncIterator[tuple[NodeProcess, NodeProcess, Peer, Peer]]:
    """A cluster of a node with few descriptors and one with many, and a greeted peer of each."""
    extra = first.pop("arguments", ())
    async with node(folder, *extra, *TWO, under=FEW, **first) as poor:
        await poor.ready()
        async with node(folder, *TWO, "--seeds", poor.listen, node_id="n2") as rich:
            await rich.ready()
            peers = [await each.connect(f"peer{place}") for place, each in enumerate((poor, rich))]
            for peer in peers:
                await peer.greet()
            yield poor, rich, peers[0], peers[1]
            for peer in peers:
                peer.close()
                await gone(peer)


async def committed(*peers: Peer) -> int:
    """Has a command committed by whichever node leads; its index."""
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
    """PEER-5: connections above the limit are closed, with one log line for all; the others stay."""

    async def main() -> None:
        async with two_nodes(tmp_path) as (poor, _, at_poor, at_rich):
            first = await committed(at_poor, at_rich)
            term = (await status(at_rich))["term"]
            crowd = Crowd(poor)
            for _ in range(IDLE):
                await crowd.grow()
            assert crowd.refused > IDLE - DESCRIPTORS + RESERVE_MIN
            assert len(crowd.open) > DESCRIPTORS // 2

            assert await committed(at_poor, at_rich) > first
            assert (await at_poor.ask("$raft", {"op": "snapshot"}, 78))["value"] == {"ok": True}
            assert (await status(at_rich))["term"] == term  # no election: no connection of Raft was lost
            assert poor.log.count("this node is rejecting new connections: ") == 1
            assert "lost node n2" not in poor.log
            assert "Traceback" not in poor.log

            await crowd.leave()
            while crowd.open == []:
                await crowd.grow()
            await crowd.leave()
            assert poor.log.count("new connections") == 1

    run(main(), timeout=120)


@pytest.mark.extended
def test_a_process_without_descriptors_accepts_again_when_it_has_one(tmp_path: Path) -> None:
    """accept() fails: the connection waits in the kernel, the log has one line, and Raft continues."""

    async def main() -> None:
        own = ("--node-id", "n1", "--persistence-dir", str(tmp_path / "n1"))
        async with two_nodes(tmp_path, arguments=own, module="tests.processes.hoarder") as nodes:
            poor, _, at_poor, at_rich = nodes
            await committed(at_poor, at_rich)
            term = (await status(at_rich))["term"]
            poor.write_line("hoard")
            assert (await poor.read_line()).startswith("HOARDED ")
            waiting = [await poor.connect(f"waiting{number}") for number in range(5)]
            greeted = [asyncio.create_task(peer.greet()) for peer in waiting]
            while "this node has paused accepting connections: " not in poor.log:
                await committed(at_poor, at_rich)
            poor.write_line("let go")
            assert await poor.read_line() == "LET GO\n"
            await asyncio.gather(*greeted)
            assert (await status(waiting[0]))["term"] == term
            assert (await status(at_rich))["term"] == term
            assert poor.log.count("Too many open files") == 1
            assert "Traceback" not in poor.log
            for peer in waiting:
                peer.close()
                await gone(peer)

    run(main(), timeout=120)
