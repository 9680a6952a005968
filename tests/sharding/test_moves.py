"""Distributed actors while hosts join, leave, crash, pause and lose their quorum."""

import asyncio
import itertools
import logging
from collections import Counter
from functools import partial

import pytest

from casty import CastyError, DistributedActorSystem
from casty.testing import Cluster
from casty.types import DeadLetter
from tests.sharding.inside import shard_of, tables_of
from tests.sharding.rooms import DURATION, Journal, Note, Room, Where, host_of, room

pytestmark = pytest.mark.extended


async def start_with_one_host(cluster: Cluster, journal: Journal) -> tuple[DistributedActorSystem, str]:
    """Start a one-member cluster, and a second node that hosts the distributed `Room` actors.

    Return a node from which the test can make calls, and the id of the hosting node.
    """
    system = await cluster.start(1)
    return system, await cluster.add_node(journal.host)


async def test_actors_spread_over_the_hosts_and_each_key_has_one(cluster: Cluster) -> None:
    """[ACTOR-109] Actors spread over all three hosts, and calls from every node reach the same instance of
    each.
    """
    journal = Journal()
    system = await cluster.start(3, journal.host)
    await asyncio.sleep(1)
    hosts = [await host_of(room(system, key)) for key in range(60)]
    assert min(Counter(hosts)[name] for name in cluster.systems) >= 10

    async def hosts_seen_by(member: DistributedActorSystem) -> list[str]:
        return [await host_of(room(member, key)) for key in range(60)]

    for name in cluster.systems:
        assert await cluster.run_on(name, hosts_seen_by) == hosts
    assert len(journal.running) == 60


async def test_a_node_that_has_already_called_a_type_can_begin_to_host_it(cluster: Cluster) -> None:
    """A node that calls a distributed actor type before registering it still gets to run some of its actors."""
    journal = Journal()
    system, first_host = await start_with_one_host(cluster, journal)
    assert await host_of(room(system, 0)) == first_host
    journal.host(system)
    await asyncio.sleep(1)
    assert {await host_of(room(system, key)) for key in range(20)} == {first_host, system.node_id}


async def test_a_scale_out_and_a_rolling_restart_lose_and_reorder_nothing(cluster: Cluster) -> None:
    """[ACTOR-110] [ACTOR-111] [ACTOR-112] Sends and asks run exactly once and in order while hosts join and
    restart.

    Each new instance of an actor gets a higher fencing token.
    """
    journal = Journal(start_seconds=0.02, stop_seconds=0.05)
    system = await cluster.start(3, journal.host)
    keys = [str(key) for key in range(8)]

    async def deploy() -> None:
        await asyncio.sleep(0.3)
        await cluster.add_node(journal.host)
        for name in ("n1", "n2", "n3"):
            await cluster.stop(name)
            await cluster.restart(name)

    deploying = asyncio.create_task(deploy())
    asks: list[asyncio.Task[int]] = []
    count = 0
    while not deploying.done():
        for key in keys:
            await room(system, key).send(Note(count, 0.01))
            asks.append(asyncio.create_task(room(system, key).ask(Note(count + 1, 0.01))))
        count += 2
        await asyncio.sleep(0.03)
    await asyncio.gather(deploying, *asks)
    assert journal.notes == {key: list(range(count)) for key in keys}
    tokens = [[lease.token for lease in leases] for leases in journal.leases.values()]
    assert all(each == sorted(set(each)) for each in tokens)
    assert sum(map(len, tokens)) > len(keys)


def errors_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


async def test_a_new_host_takes_idle_shards_rather_than_busy_ones(cluster: Cluster) -> None:
    """[ACTOR-112] A new host takes over half of the shards (groups of keys) at once, choosing idle ones.

    The long-running handlers on the old host are not interrupted.
    """
    journal = Journal()
    system, old = await start_with_one_host(cluster, journal)
    busy = asyncio.gather(*(room(system, key).ask(Note(1, 20), timeout=30) for key in range(40)))
    await asyncio.sleep(1)
    new = await cluster.add_node(journal.host)
    await asyncio.sleep(1)
    assert Counter(tables_of(cluster.systems["n1"])["room"].owners) == {old: 128, new: 128}
    assert await busy == [1] * 40


@pytest.mark.parametrize("is_leaving", [False, True])
async def test_a_moving_actor_finishes_a_backlog_longer_than_the_stop_timeout(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, *, is_leaving: bool
) -> None:
    """[ACTOR-112] An actor handles all its queued messages before it moves to another node.

    This holds even if together they take longer than `stop_timeout`. The test keeps so many actors busy that
    some must move when a second host joins.
    """
    monkeypatch.setattr(Room, "stop_timeout", 1.0)
    journal = Journal()
    system = await cluster.start(1)
    old = await cluster.add_node(journal.host, shutdown_timeout=20)
    keys = {shard_of(str(key)): str(key) for key in range(300)}.values()
    assert len(keys) > 128
    for key, number in itertools.product(keys, range(5)):
        await room(system, key).send(Note(number, 0.9))
    await asyncio.sleep(0.5)
    new = await cluster.add_node(journal.host)
    if is_leaving:
        await cluster.stop(old)
    await asyncio.sleep(6)
    assert journal.notes == {key: list(range(5)) for key in keys}
    assert tables_of(cluster.systems["n1"])["room"].owners.count(new) == (256 if is_leaving else 128)


async def test_a_busy_actor_on_a_leaving_host_does_not_block_the_rest_of_its_shard(cluster: Cluster) -> None:
    """[ACTOR-112] While a stopping host waits for one busy actor, other actors of the same shard still start
    and answer.
    """
    journal = Journal(start_seconds=0.1)
    system = await cluster.start(1)
    old = await cluster.add_node(journal.host, shutdown_timeout=20)
    neighbor = next(key for key in itertools.count() if shard_of(str(key)) == shard_of("busy"))
    await host_of(room(system, "busy"))
    await room(system, "busy").send(Note(1, 4))
    new = await cluster.add_node(journal.host)
    await asyncio.sleep(0.5)
    stopping = asyncio.create_task(cluster.stop(old))
    await asyncio.sleep(0.5)
    for number in range(2):
        await room(system, neighbor).ask(Note(number), timeout=0.5)
    await stopping
    assert journal.notes["busy"] == [1]
    assert await host_of(room(system, "busy")) == new


async def test_steady_short_calls_do_not_prolong_a_shutdown(cluster: Cluster) -> None:
    """[ACTOR-112] A host stops promptly although short calls to its distributed actors keep arriving.

    The calls go to two actors that must move together, because they share a shard. They overlap, so that one of
    the two is always busy, but no message has to queue.
    """
    journal = Journal()
    system, old = await start_with_one_host(cluster, journal)
    neighbor = next(key for key in itertools.count() if shard_of(str(key)) == shard_of("busy"))
    await host_of(room(system, "busy"))

    async def keep_calling(key: object, delay: float) -> None:
        await asyncio.sleep(delay)
        for number in range(30):
            await room(system, key).ask(Note(number, 0.1))

    calling = asyncio.gather(keep_calling("busy", 0), keep_calling(neighbor, 0.05))
    await cluster.add_node(journal.host)
    await asyncio.sleep(0.5)
    began = asyncio.get_running_loop().time()
    await cluster.stop(old)
    assert asyncio.get_running_loop().time() - began < 0.5
    await calling


async def test_one_error_counts_the_work_that_a_shutdown_cuts_off(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-112] A node whose shutdown times out logs a single error about its distributed actors.

    The error counts the cancelled `on_stop` hooks, the cancelled handlers and the discarded sends.
    """
    monkeypatch.setattr(Room, "stop_timeout", None)
    journal = Journal(stop_seconds=3600)
    system = await cluster.start(1)
    host = await cluster.add_node(journal.host, shutdown_timeout=1)
    await host_of(room(system, "idle"))
    for key, number in itertools.product(range(2), range(4)):
        await room(system, key).send(Note(number, 3600))
    await asyncio.sleep(1)
    await cluster.stop(host)
    (error,) = errors_in(caplog)
    assert "saves cancelled in on_stop: 3, handlers cancelled: 2, sends discarded: 6" in error


async def test_a_handler_that_outlasts_the_stop_timeout_is_cancelled(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-112] A stopping host cancels a handler that exceeds `stop_timeout`, and logs one error.

    The asks and sends queued behind it go to the new instance.
    """
    monkeypatch.setattr(Room, "stop_timeout", 8.0)
    journal = Journal()
    letters: list[DeadLetter] = []
    system = await cluster.start(1)
    old = await cluster.add_node(journal.host, on_dead_letter=letters.append, shutdown_timeout=40)
    ref = room(system, "a")
    await host_of(ref)
    calls = [ref.ask(Note(1, 7), timeout=30), ref.ask(Note(2, 60), timeout=30), ref.send(Note(3))]
    outcomes = asyncio.gather(*calls, ref.ask(Note(4), timeout=30), return_exceptions=True)
    await asyncio.sleep(0.1)
    await asyncio.gather(cluster.stop(old), cluster.add_node(journal.host))
    finished, cancelled, _, moved = await outcomes
    assert (finished, moved) == (1, 4)
    assert isinstance(cancelled, CastyError)
    assert cancelled.effect == "maybe"
    assert letters == []
    assert journal.notes["a"] == [1, 3, 4]
    (error,) = errors_in(caplog)
    assert "handlers cancelled: 1, sends discarded: 0" in error


async def test_the_shutdown_timeout_limits_a_handover(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-112] At its `shutdown_timeout`, a stopping host cancels busy actors and runs their `on_stop`."""
    monkeypatch.setattr(Room, "stop_timeout", None)
    journal = Journal()
    system = await cluster.start(1)
    host = await cluster.add_node(journal.host, shutdown_timeout=1)
    for key in range(5):
        await room(system, key).send(Note(1, 3600))
    await asyncio.sleep(1)
    assert len(journal.running) == 5
    began = asyncio.get_running_loop().time()
    await cluster.stop(host)
    assert asyncio.get_running_loop().time() - began < 2
    assert not journal.running


async def test_after_a_crash_calls_wait_for_the_lease_to_expire(cluster: Cluster) -> None:
    """[ACTOR-110] [ACTOR-114] After a host crashes, calls to its actors wait until the host's lease expires.

    They then run on a new host, with a higher fencing token. An ask that was in flight has an unknown outcome,
    and an actor that nobody calls is not restarted.
    """
    journal = Journal()
    system, old = await start_with_one_host(cluster, journal)
    ref = room(system, "a")
    _, old_token = await ref.ask(Where())
    await host_of(room(system, "idle"))
    in_flight = asyncio.create_task(ref.ask(Note(1, 60)))
    await asyncio.sleep(0.1)
    await cluster.kill(old)
    crashed_at = asyncio.get_running_loop().time()
    new = await cluster.add_node(journal.host)
    with pytest.raises(CastyError, match="Note") as caught:
        await in_flight
    assert caught.value.effect == "maybe"
    node_id, token = await ref.ask(Where())
    assert DURATION * 0.9 < asyncio.get_running_loop().time() - crashed_at < DURATION * 1.25 + 0.2
    assert node_id == new
    assert token > old_token
    assert len(journal.leases["idle"]) == 1


async def test_a_member_that_restarts_with_its_data_need_not_wait(cluster: Cluster) -> None:
    """[ACTOR-110] [ACTOR-114] A crashed member that restarts with its data hosts distributed actors at once.

    It does not wait for the lease that it held before the crash to expire, and its actors get higher fencing
    tokens.
    """
    journal = Journal()

    def host(system: DistributedActorSystem) -> None:
        system.distribute("room", partial(Room, journal=journal), duration=600)

    system = await cluster.start(1, host)
    _, old_token = await room(system, "a").ask(Where())
    await cluster.kill("n1")
    await cluster.restart("n1")
    _, token = await room(system, "a").ask(Where())
    assert token > old_token


async def test_a_host_without_a_quorum_stops_its_actors_before_they_start_elsewhere(cluster: Cluster) -> None:
    """[ACTOR-109] [ACTOR-115] A host cut off from the cluster stops its actors before its lease expires.

    This holds even with a slow `on_stop`. Once the partition heals, the host gets shards again.
    """
    journal = Journal(stop_seconds=4)
    system, old = await start_with_one_host(cluster, journal)
    ref = room(system, "a")
    await host_of(ref)
    cluster.partition([old], ["n1"])
    await asyncio.sleep(DURATION)
    assert not journal.running
    new = await cluster.add_node(journal.host)
    assert await host_of(ref) == new
    cluster.heal()
    journal.stop_seconds = 0
    await asyncio.sleep(20)
    assert {await host_of(room(system, key)) for key in range(20)} == {old, new}


async def test_a_paused_host_refuses_the_calls_that_it_finds_when_it_resumes(cluster: Cluster) -> None:
    """[ACTOR-109] [ACTOR-111] A host that was paused until its lease expired refuses the calls that queued up
    meanwhile.

    The actor's new instance on another host handles them, in order.
    """
    journal = Journal()
    system, old = await start_with_one_host(cluster, journal)
    ref = room(system, "a")
    await host_of(ref)
    cluster.pause(old)
    await ref.send(Note(1))
    await cluster.add_node(journal.host)
    await asyncio.sleep(DURATION * 1.3)
    await ref.send(Note(2))
    cluster.resume(old)
    await ref.ask(Note(3))
    assert journal.notes["a"] == [1, 2, 3]
    assert journal.leases["a"][0] not in journal.running


async def test_a_host_that_loses_its_lease_yields_between_shards(cluster: Cluster) -> None:
    """[ACTOR-115] A node that loses its lease to host actors cancels them without blocking the event loop.

    Only a few of its 300 actors stop in each iteration of the loop.
    """
    journal = Journal()
    system, host = await start_with_one_host(cluster, journal)
    await asyncio.gather(*(host_of(room(system, key)) for key in range(300)))
    cluster.partition([host], ["n1"])

    async def count_running(node: DistributedActorSystem) -> list[int]:
        await journal.has_stopped_one.wait()
        counts = [len(journal.running)]
        while journal.running:
            await asyncio.sleep(0)
            counts.append(len(journal.running))
        return counts

    counts = await cluster.run_on(host, count_running)
    assert counts[0] > 250
    assert max(before - after for before, after in itertools.pairwise(counts)) < 30
