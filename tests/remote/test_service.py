"""Tests of `$actors`, the internal actor through which other nodes watch a node's actors for termination.

They cover its limit on pending watches, and the requests that it refuses.
"""

import asyncio
from typing import cast

import pytest

from casty import ActorFailedError, DistributedActorSystem
from casty.remote.service import ActorService
from casty.remote.watches import ACTORS_SERVICE
from casty.testing import Probe
from tests.cluster.harness import client, meshed, pair, until
from tests.network.inside import node_of


async def test_pending_watches_are_limited_and_those_of_lost_nodes_are_freed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """WATCH-1: A node refuses remote watches beyond its limit, and frees those of peers that have
    disconnected.
    """
    monkeypatch.setattr("casty.remote.service.OPEN_MAX", 100)
    async with client(node_id="a") as a:
        cell = node_of(a).registry.find(ACTORS_SERVICE)
        assert cell is not None
        pending = cast("ActorService", cell.actor).watches.open
        for number in range(101):
            await a.spawn(Probe[str], name=f"p{number}")

        async def watch(watcher: DistributedActorSystem, count: int) -> None:
            await meshed(a, watcher)
            for number in range(count):
                request = {"op": "watch", "actor": f"p{number}", "node": watcher.node_id}
                asking = asyncio.create_task(watcher.ref(ACTORS_SERVICE, node="a").ask(request, timeout=None))
                asking.add_done_callback(lambda done: done.exception())
            await until(lambda: sum(node_id == watcher.node_id for node_id, _ in pending) == count)

        for number in range(4):
            async with client(a, node_id=f"b{number}") as b:
                await watch(b, 90)
        async with client(a, node_id="b") as b:
            await watch(b, 100)
            with pytest.raises(
                ActorFailedError, match=r"100 requests to \$actors are already pending on node a"
            ):
                await b.ref(ACTORS_SERVICE, node="a").ask({"op": "watch", "actor": "p100", "node": "b"})


async def test_an_unknown_op_fails_and_names_the_known_ones() -> None:
    async with pair() as (a, _):
        with pytest.raises(ActorFailedError, match=r"\$actors accepts only 'watch' and 'hosting'"):
            await a.ref(ACTORS_SERVICE, node="b").ask({"op": "spawn"})
