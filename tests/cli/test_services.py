"""The actors `$kv`, `$echo`, `$sleep` and `$raft`, used by a client over the network."""

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncIterator
from typing import Any

import msgpack
import pytest

from casty import DistributedActorSystem
from casty.base import _protocol as p
from casty.cli.node.services import Counter, Get, offer
from casty.errors import ActorFailedError, ApplicationError, CommitUncertainError, StorageError
from casty.raft.types import Index
from tests.cluster.harness import cluster, leader_of, until
from tests.network.inside import node_of
from tests.raft_host.inside import core_of, raft_host_of
from tests.support.peers import Peer, peer_of

pytestmark = pytest.mark.usefixtures("no_name_collisions")


@contextlib.asynccontextmanager
async def served(count: int = 1) -> AsyncIterator[tuple[DistributedActorSystem, Peer]]:
    """Start a cluster that offers all services, and yield its leader and a peer connected to it."""
    async with cluster(count) as nodes:
        for system in nodes:
            await offer(system)
        leader = await leader_of(nodes)
        async with peer_of(leader) as peer:
            yield leader, peer


async def kv(peer: Peer, **request: object) -> dict[str, Any]:
    answer = await peer.ask("$kv", request, timeout_ms=9000)
    value: dict[str, Any] = answer["value"]
    return value


@pytest.mark.extended
async def test_several_requests_are_in_the_log_at_the_same_time() -> None:
    """KV-1."""
    async with served(3) as (leader, peer):
        for number in range(200):
            peer.say(p.ASK_REQ, "$kv", {"id": number, "message": {"op": "incr", "key": "n", "value": 1}})
        sums = [(await peer.answer(number)).payload["value"]["value"] for number in range(200)]
        assert sorted(sums) == list(range(1, 201))
        raft = raft_host_of(leader).raft
        assert raft is not None
        entries = raft.log.between(Index(1), raft.log.last_index)
        assert sum(b"incr" in entry.data for entry in entries) == 200


async def test_an_invalid_request_is_definitely_without_effect() -> None:
    """[KV-2] The request is refused with a reason, either before it is logged or by every node that
    applies it.
    """
    async with served() as (leader, peer):
        await kv(peer, op="put", key="s", value="text")
        before = leader.commit_index
        for request, words in (
            ({}, "op must be one of put"),
            ({"op": "fly"}, "not 'fly'"),
            ({"op": "put", "key": "k"}, "put needs value"),
            ({"op": "put", "key": 1, "value": 1}, "the key must be a str, not int"),
            ({"op": "put", "key": "k", "value": []}, "value must be nil"),
            (
                {"op": "put", "key": "k", "value": msgpack.ExtType(13, b"\x01" + bytes(8))},
                "does not fit in 64 bits",
            ),
        ):
            answer = await kv(peer, **request)
            assert (answer["ok"], answer["code"], answer["definite"]) == (False, "bad_request", True)
            assert words in answer["text"]
        assert leader.commit_index == before
        for op in ("incr", "append"):
            answer = await kv(peer, op=op, key="s", value=1)
            assert (answer["code"], answer["definite"], answer["leader"]) == ("bad_request", True, "n1")
        assert (await kv(peer, op="get", key="s"))["value"] == "text"
        answer = await peer.ask("$kv", "not a map", 5)
        assert (answer["code"], answer["error_type"]) == ("ACTOR_FAILED", "UnhandledMessage")


async def test_the_outcome_of_an_uncertain_request_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    """[KV-2] The codes `uncertain` and `stopped` are reported with `definite` set to false."""
    async with served() as (leader, peer):
        for error, code in ((CommitUncertainError("lost"), "uncertain"), (StorageError("gone"), "stopped")):

            async def fails(*_: object, error: Exception = error, **__: object) -> bool:
                raise error

            monkeypatch.setattr(raft_host_of(leader).proposals, "append", fails)
            answer = await kv(peer, op="put", key="k", value=1)
            assert (answer["ok"], answer["code"], answer["definite"]) == (False, code, False)
            monkeypatch.undo()
        assert (await kv(peer, op="get", key="k"))["ok"]


async def test_echo_and_sleep() -> None:
    """[KV-1] [MSG-6] Sleeps run concurrently, and an invalid duration gets an error."""
    async with served() as (_, peer):
        for value in (None, 42, {"a": [b"x"]}, 1.5):
            assert (await peer.ask("$echo", value))["value"] == value
        begun = asyncio.get_running_loop().time()
        for number in range(50):
            peer.say(p.ASK_REQ, "$sleep", {"id": number, "message": 0.2})
        for number in range(50):
            assert (await peer.answer(number)).payload["value"] == 0.2
        assert asyncio.get_running_loop().time() - begun < 9
        for nonsense in (-1, True, 1e9):
            assert (await peer.ask("$sleep", nonsense))["error_type"] == "ValueError"
        for no_number in ("x", None):
            assert (await peer.ask("$sleep", no_number))["error_type"] == "UnhandledMessage"
        assert (await peer.ask("$sleep", 0))["value"] == 0


async def raft(peer: Peer, **request: object) -> Any:
    return (await peer.ask("$raft", request))["value"]


async def test_raft_reports_the_state_of_the_node() -> None:
    """[KV-3] `$raft` answers requests for the status, the log, the digest and a snapshot."""
    async with served() as (leader, peer):
        await kv(peer, op="put", key="b", value=1)
        await kv(peer, op="put", key="a", value=b"x")
        me = ["n1", node_of(leader).server.store_id]
        status = await raft(peer, op="status")
        configuration = core_of(leader).configuration
        assert configuration is not None
        assert status == {
            "node_id": "n1",
            "store_id": me[1],
            "standing": "member",
            "role": "leader",
            "term": status["term"],
            "leader": me,
            "voted_for": me,
            "commit_index": 3,
            "last_applied": 3,
            "durable_index": 3,
            "last_log_index": 3,
            "last_log_term": status["term"],
            "snapshot_index": 0,
            "snapshot_term": 0,
            "cluster_id": configuration.cluster_id,
        }
        rows = await raft(peer, **{"op": "log", "from": 0, "to": 99})
        assert [row[:2] for row in rows] == [[index, status["term"]] for index in (1, 2, 3)]
        entry = core_of(leader).log.entry(core_of(leader).log.last_index)
        assert rows[2][2] == hashlib.sha256(b"command\0" + entry.data).hexdigest()
        packed = msgpack.packb([["a", b"x"], ["b", 1]])
        digest = await raft(peer, op="digest")
        assert digest == {"last_applied": 3, "sha256": hashlib.sha256(packed).hexdigest()}
        assert await raft(peer, op="snapshot") == {"ok": True}
        await until(lambda: raft_host_of(leader).raft is not None and core_of(leader).log.base_index == 3)
        assert await raft(peer, op="snapshot") == {"ok": False}
        assert await raft(peer, **{"op": "log", "from": 1, "to": 3}) == []
        answer = await peer.ask("$raft", {"op": "fly"})
        assert (answer["code"], answer["error_type"]) == ("ACTOR_FAILED", "ValueError")
        raft_host_of(leader).loop.raft = None
        assert (await raft(peer, op="status")) == {"node_id": "n1", "standing": "none", "role": "none"}
        assert await raft(peer, **{"op": "log", "from": 1, "to": 3}) == []


async def test_a_probe_returns_its_value_and_stops_on_request() -> None:
    async with served() as (_, peer):
        spawned = await peer.ask("$probes", {"op": "spawn", "name": "probe", "value": 7})
        address = spawned["value"]
        assert (await peer.ask(address, {"op": "value"}))["value"] == 7
        await peer.ask(address, {"op": "stop"})
        assert "value" not in await peer.ask(address, {"op": "value"})


async def test_the_counter_rolls_back_failed_operations() -> None:
    """KV-9."""
    async with cluster(1) as nodes:
        leader = await leader_of(nodes)
        leader.replicate("counter", Counter)
        counter = leader.ref("counter/a", Counter)
        assert await counter.ask(["add", 5]) == 5
        with pytest.raises(ActorFailedError, match="failed as requested"):
            await counter.ask(["fail"])
        with pytest.raises(ApplicationError, match="no"):
            await counter.ask(["reject"])
        with pytest.raises(ActorFailedError, match="accepts only"):
            await counter.ask(["large", -1])
        assert await counter.ask(["large", 3]) == bytes(3)
        assert await counter.ask(Get()) == 6


@pytest.mark.extended
async def test_a_follower_refers_reads_and_writes_to_the_leader() -> None:
    async with cluster(2) as nodes:
        for system in nodes:
            await offer(system)
        leader = await leader_of(nodes)
        follower = next(system for system in nodes if system is not leader)
        async with peer_of(follower) as peer:
            for reply in (await kv(peer, op="get", key="n"), await kv(peer, op="incr", key="n", value=1)):
                assert reply["code"] == "not_leader"
                assert reply["definite"]
