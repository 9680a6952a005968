"""How a client finds the leader and follows it over a single connection."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

import casty
from casty import Client, DistributedActorSystem
from casty.node.endpoint import Endpoint
from casty.replicated.execution.executor import Executor
from casty.testing import Cluster
from casty.testing.virtual_time import ADDRESS
from casty.wire.messages import MessageCodec, Requests, Responses
from tests.client.actors import Add, Counter, Do, Get, Read, seeds_of, setup
from tests.client.inside import client_parts
from tests.network.inside import mesh_of
from tests.replicated.inside import calls_of

pytestmark = pytest.mark.extended


def connections(cluster: Cluster) -> dict[str, int]:
    """Return the number of connected clients for each member that has any."""
    counts = {name: len(mesh_of(each).clients.connections) for name, each in cluster.systems.items()}
    return {name: count for name, count in counts.items() if count}


async def add(client: Client) -> int:
    return await client.ref("counter", Counter).ask(Add())


async def test_clients_have_one_connection_and_are_not_peers(cluster: Cluster, follower: str) -> None:
    """[ACTOR-64], CLIENT-3, CLIENT-4: A client may have the same name as a node, and idle clients stay
    connected.
    """
    leader = await cluster.leader()
    peers = {name: set(each.peers) for name, each in cluster.systems.items()}
    clients = [casty.connect([seeds_of(cluster)[follower]], name=name) for name in ("a", "a", leader, follower)]
    assert connections(cluster) == {}
    assert sorted(await asyncio.gather(*(add(each) for each in clients))) == [1, 2, 3, 4]
    first = [client_parts(each).leader.connection() for each in clients]
    await asyncio.sleep(100)
    assert [client_parts(each).leader.connection() for each in clients] == first
    assert (connections(cluster), {each.leader_id for each in clients}) == ({leader: 4}, {leader})
    assert {name: set(each.peers) for name, each in cluster.systems.items()} == peers
    await asyncio.gather(*(each.close() for each in clients))
    await asyncio.sleep(1)
    assert connections(cluster) == {}


@pytest.mark.parametrize("fault", ["kill", "freeze", "partition", "hand over", "restart"])
@pytest.mark.slow_except("kill", "partition", "hand over")
async def test_each_call_takes_effect_once_when_the_leader_changes(
    cluster: Cluster, system: DistributedActorSystem, client: Client, fault: str
) -> None:
    """[ACTOR-64], CLIENT-4, SESSION-8: The failover completes within the default timeout, so no call fails."""
    old = await cluster.leader()
    ref = client.ref("counter/a", Counter)
    numbers: list[int] = []

    async def work() -> None:
        for _ in range(20):
            numbers.append(number := await ref.ask(Add()))
            assert await ref.ask(Get()) >= number

    workers = asyncio.gather(*(work() for _ in range(5)))
    while len(numbers) < 20:
        await asyncio.sleep(0.001)
    match fault:
        case "kill":
            await cluster.kill(old)
        case "freeze":
            next(
                each for each in cluster.computers.programs.values() if each.system is cluster.systems[old]
            ).process.pause(15)
        case "partition":
            cluster.partition([old], cluster.systems.keys() - {old})
        case "hand over":
            await system.transfer_leadership()
        case _:
            await cluster.restart(old)
    await workers
    assert (sorted(numbers), await ref.ask(Get())) == (list(range(1, 101)), 100)
    await asyncio.sleep(20)
    assert client.leader_id == await cluster.leader() != old
    assert connections(cluster) == {client.leader_id: 1}


async def test_a_client_waits_for_a_cluster_that_is_down(cluster: Cluster, client: Client) -> None:
    """[ACTOR-64] Calls that were never sent raise `NotExecutedError`, and the client reconnects when the
    cluster returns.
    """
    names = list(cluster.systems)
    ref = client.ref("counter/a", Counter)
    for name in names:
        await cluster.kill(name)
    await asyncio.sleep(1)
    for message in (Add(), Get()):
        with pytest.raises(casty.NotExecutedError, match=r"was not handled.*no leader is known"):
            await ref.ask(message, timeout=1)
    assert client.leader_id is None
    asked = asyncio.ensure_future(ref.ask(Add(), timeout=None))
    await asyncio.gather(*map(cluster.restart, names))
    assert await asked == 1


@pytest.mark.parametrize("is_node", [False, True], ids=["client", "non-member node"])
@pytest.mark.parametrize("survivors", [0, 1])
@pytest.mark.slow_except("0-client", "1-non-member node")
async def test_an_unreachable_leader_is_named_for_as_long_as_a_member_reports_it(
    cluster: Cluster, follower: str, is_node: bool, survivors: int
) -> None:
    """Only one follower is reachable, as through a tunnel. The commands connect as non-member nodes."""
    leader = await cluster.leader()
    addresses = seeds_of(cluster)
    seeds = [addresses.pop(follower)]
    for address in addresses.values():
        host = address.rpartition(":")[0]
        cluster.computers.network.wall(ADDRESS, host, refuses=True)
        cluster.computers.network.wall(host, ADDRESS, refuses=True)
    text = f"cannot reach the leader, {leader}, at {addresses[leader]}"
    caller = DistributedActorSystem(ADDRESS, 0, seeds, member=False) if is_node else casty.connect(seeds)
    async with caller:
        ref = caller.ref("counter/a", Counter)
        for message in (Add(), Get()):
            with pytest.raises(casty.NotExecutedError, match=text):
                await ref.ask(message, timeout=1)
        with pytest.raises(TimeoutError, match=text):
            async with caller.lease("job", timeout=1):
                pass
        if isinstance(caller, DistributedActorSystem):
            with pytest.raises(casty.ChangeRefusedError, match=text):
                await caller.transfer_leadership(timeout=1)

        for name in [follower, *addresses][survivors:]:
            await cluster.kill(name)
        with pytest.raises(casty.NotExecutedError, match="no leader is known"):
            await ref.ask(Get(), timeout=10)


async def test_wrong_seeds_are_explained(cluster: Cluster, system: DistributedActorSystem) -> None:
    """[ACTOR-64] One valid seed is enough to connect."""
    member = seeds_of(cluster)["n1"]
    wrong = [member.replace(":4000", ":1"), str(system.listen)]
    async with casty.connect(wrong) as client:
        with pytest.raises(TimeoutError, match=f"after 3 s .*{wrong[0]}.*node test is not a member"):
            await client.wait_ready(3)
    async with casty.connect([*wrong, member]) as client:
        await client.wait_ready(3)
    async with casty.connect([member], cluster="other") as client:
        with pytest.raises(casty.HandshakeError, match=f"{member}.*other"):
            await client.wait_ready()
        with pytest.raises(casty.NotExecutedError, match=f"{member}.*other"):
            await add(client)


async def test_a_lease_warns_once_while_it_finds_no_leader(
    cluster: Cluster, system: DistributedActorSystem, caplog: pytest.LogCaptureFixture
) -> None:
    wrong = seeds_of(cluster)["n1"].replace(":4000", ":1")
    async with casty.connect([wrong]) as client:
        with pytest.raises(TimeoutError):
            async with client.lease("crawler", timeout=30):
                pytest.fail("no member has granted it")
    [warning] = [each for each in caplog.records if "still waiting" in each.getMessage()]
    assert warning.levelname == "WARNING" and wrong in warning.getMessage()


async def test_another_cluster_at_a_seed_gets_no_message(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    """[ACTOR-64] CLIENT-1, CLIENT-3."""
    other = Cluster()
    await other.start(1, setup)
    async with casty.connect([seeds_of(cluster)["n1"], seeds_of(other)["n1"]]) as client:
        assert await add(client) == 1
        for name in list(cluster.systems):
            await cluster.kill(name)
        await asyncio.sleep(1)
        refusal = f"refuses {seeds_of(other)['n1']}.*cluster.*restart its clients"
        with pytest.raises(casty.NotExecutedError, match=refusal):
            await add(client)
    assert await other.run_on("n1", lambda member: member.ref("counter").ask(Get())) == 0


@pytest.mark.parametrize(("kind", "entries"), [("ask", range(1, 4)), ("query", [0])])
async def test_concurrent_calls_share_frames_and_need_no_tasks(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch, kind: str, entries: list[int]
) -> None:
    """[ACTOR-63], SESSION-8, SESSION-9: Concurrent messages share log entries, and queries need none."""

    def call(number: int) -> Coroutine[Any, Any, object]:
        ref = client.ref(f"counter/{number}", Counter)
        return ref.ask(Add() if kind == "ask" else Get())

    await asyncio.gather(*map(call, range(64)))  # opens the session
    leader = cluster.systems[await cluster.leader()]
    encoded = calls_of(monkeypatch, MessageCodec, "encode")
    index = leader.commit_index
    calls = asyncio.gather(*map(call, range(64)))
    tasks = [calls_of(monkeypatch, cls, "create_task") for cls in (Endpoint, type(client_parts(client).loop))]
    await calls
    frames = [type(message) for _, message in encoded]
    assert 1 <= frames.count(Requests) <= 2 and 1 <= frames.count(Responses) <= 4
    assert sum(map(len, tasks)) <= 4
    assert leader.commit_index - index in entries


@pytest.mark.parametrize("kind", [Do, Read])
@pytest.mark.parametrize(("size", "most"), [(1 << 20, 20), (1 << 16, 320)])
@pytest.mark.slow_except("1048576-*-Do", "65536-*-Read")
async def test_client_that_stops_reading_does_not_block_other_clients(
    cluster: Cluster,
    client: Client,
    monkeypatch: pytest.MonkeyPatch,
    kind: type[Do],
    size: int,
    most: int,
) -> None:
    """[ACTOR-64], SESSION-8, MSG-10: The leader starts only a few of that client's requests, and resumes when
    the client reads again.
    """
    await add(client)
    runs = calls_of(monkeypatch, Executor, "run")
    transport = client_parts(client).leader.connection()._transport
    assert transport is not None
    transport.pause_reading()
    refs = [client.ref(f"counter/{number}", Counter) for number in range(800)]
    calls = [asyncio.ensure_future(ref.ask(kind("bytes", size), timeout=None)) for ref in refs]
    await asyncio.sleep(2)
    begun = len(runs)
    assert 1 <= begun <= most
    async with cluster.connect() as other:
        assert await add(other) == 2
    assert len(runs) == begun + 1
    transport.resume_reading()
    assert await calls[begun] == bytes(size)
    for call in calls:
        call.cancel()
