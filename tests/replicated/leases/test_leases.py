"""Leases as their users see them (guarantees.md)."""

import asyncio
import logging
import runpy
import time
from typing import Any

import pytest

from casty import Client, DistributedActorSystem, LeaseLostError, StorageError, SystemStoppedError
from casty.base import native
from casty.base.platform import Platform
from casty.replicated.execution.executor import Executor
from casty.replicated.leases.client import CHECK_SECONDS
from casty.replicated.leases.timing import LeaseDeadlines
from casty.testing import Cluster
from casty.types import Lease
from tests.cluster.harness import BOUND, node
from tests.network.inside import node_of
from tests.replicated.inside import RawClient, cut, followers, host_of, now, pause, stored, until
from tests.replicated.scripts import setup

NAME = "reports"
KEY = b"a$lease/reports"


async def held(system: DistributedActorSystem | Client, seconds: float = 0, **options: Any) -> int:
    """Hold the lease for `seconds`, and return its fencing token."""
    async with system.lease(NAME, **options) as lease:
        assert lease.is_held
        await asyncio.sleep(seconds)
        return lease.token


async def hold_on(cluster: Cluster, name: str, duration: float) -> tuple[Lease, asyncio.Task[None]]:
    """Acquire the lease on the member `name`. Return it and the task that holds it until cancelled."""
    leases: list[Lease] = []

    async def hold(member: DistributedActorSystem) -> None:
        async with member.lease(NAME, duration=duration) as lease:
            leases.append(lease)
            await asyncio.Event().wait()

    task = asyncio.create_task(cluster.run_on(name, hold))
    task.add_done_callback(lambda task: task.cancelled() or task.exception())
    await until(lambda: leases)
    return leases[0], task


@pytest.mark.extended
async def test_a_lease_has_one_holder_and_the_next_follows_at_once(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    """[ACTOR-50], [ACTOR-51] The contenders are members, a non-member, and several tasks on one node."""
    tokens, holders, began = list[int](), list[Lease](), now()

    async def use(system: DistributedActorSystem) -> None:
        async with system.lease(NAME, duration=600) as lease:
            tokens.append(lease.token)
            holders.append(lease)
            await asyncio.sleep(0.1)
            assert holders == [lease]
            holders.clear()
        assert not lease.is_held

    await asyncio.gather(use(system), *(cluster.run_on(name, use) for name in [*cluster.systems] * 2))
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 7
    assert now() - began < 2


@pytest.mark.extended
async def test_waiting_for_a_lease_appends_no_log_entries(cluster: Cluster, client: Client) -> None:
    """[ACTOR-50] A waiter observes the lease, even after losing a race for it. Its error names the holder."""
    takers = [asyncio.create_task(held(client, 1000, duration=600)) for _ in range(3)]
    await asyncio.sleep(1)
    index = cluster.systems["n1"].commit_index
    with pytest.raises(TimeoutError, match="'reports' in 30 s: node client holds it"):
        await cluster.run_on("n1", lambda member: held(member, timeout=30))
    assert cluster.systems["n1"].commit_index == index
    for taker in takers:
        taker.cancel()


@pytest.mark.extended
async def test_block_is_cancelled_before_the_lease_expires(cluster: Cluster, client: Client) -> None:
    """[ACTOR-51] The majority is gone, so nothing renews the lease."""
    seen = list[object]()

    async def use() -> None:
        async with client.lease(NAME, duration=1.0) as lease:
            seen.append(lease)
            await asyncio.gather(*map(cluster.kill, await followers(cluster)))
            try:
                await asyncio.sleep(60)
            finally:
                await asyncio.sleep(0.2)  # the call can still wait
                seen.append(lease.is_held)

    with pytest.raises(LeaseLostError, match="'reports' was lost: it was not renewed in time"):
        await use()
    lease, was_held = seen
    assert isinstance(lease, Lease)
    assert (was_held, lease.is_held, lease.seconds_left) == (True, False, 0)


@pytest.mark.extended
@pytest.mark.parametrize("rate", [0.81, 1, 1.25])
@pytest.mark.slow_except("1")
async def test_another_node_takes_over_the_lease_of_a_stalled_holder(
    cluster: Cluster, client: Client, rate: float
) -> None:
    """[ACTOR-52] The takeover follows the holder's chosen duration, even if its clock is slow or other clocks
    jump.
    """
    holder = (await followers(cluster))[0]
    host_of(cluster, holder).clock_rate = rate
    await asyncio.sleep(2)
    lease, _ = await hold_on(cluster, holder, 8)
    began = now()
    pause(cluster, holder, 60)
    for name in cluster.systems:
        host_of(cluster, name).wall_clock_offset += 3600
    assert await held(client, duration=0.1) > lease.token
    assert not lease.is_held
    assert now() - began == pytest.approx(10, abs=0.1)


async def test_disk_failure_cancels_the_block_that_holds_a_lease() -> None:
    """[ACTOR-51] The system's `async with` block raises the disk error."""

    async def use() -> None:
        async with node(size=1) as alone, alone.lease(NAME, duration=600):
            node_of(alone).failure.set_error(StorageError("the disk is gone"))
            await asyncio.sleep(BOUND)

    with pytest.raises(StorageError, match="the disk is gone"):
        await use()


@pytest.mark.extended
@pytest.mark.usefixtures("system")
@pytest.mark.parametrize("has_crashed", [False, True])
async def test_the_log_tells_the_crash_of_a_holder_from_its_shutdown(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, *, has_crashed: bool
) -> None:
    caplog.set_level(logging.INFO)
    holder = await cluster.add_node()
    await hold_on(cluster, holder, duration=5)
    await (cluster.kill if has_crashed else cluster.stop)(holder)
    await asyncio.sleep(10)
    losses = {line for line in caplog.messages if f"node {holder}" in line and "announced" in line}
    expiries = [record for record in caplog.records if "has expired" in record.getMessage()]
    if has_crashed:
        assert losses == {f"lost node {holder}, which had not announced a shutdown"}
        [expiry] = expiries
        assert expiry.levelno == logging.WARNING
        assert f"the lease 'reports' has expired, because node {holder} " in expiry.getMessage()
    else:
        assert losses == {f"node {holder} disconnected after it announced its shutdown"}
        assert expiries == []


@pytest.mark.extended
async def test_exceptions_propagate_unchanged_from_a_lease_block(client: Client) -> None:
    """[ACTOR-51]."""
    for error in (ValueError("mine"), TimeoutError("mine")):
        with pytest.raises(type(error), match="mine"):
            async with client.lease(NAME, timeout=1):
                raise error
    assert await held(client, timeout=1) > 0


@pytest.mark.extended
async def test_a_call_that_is_cancelled_leaves_no_lease_behind(cluster: Cluster) -> None:
    """[ACTOR-50] The cancellation may come in any loop iteration, with the request in flight or
    just answered.
    """
    await cluster.start(1)

    async def work(member: DistributedActorSystem) -> None:
        await held(member)
        for is_granted, iterations in [(each, n) for each in (False, True) for n in range(12)]:
            await asyncio.sleep(0.1)
            task = asyncio.create_task(held(member, 60, duration=600))
            while is_granted and not stored(member, KEY):
                await asyncio.sleep(0)
            for _ in range(iterations):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            assert await held(member, timeout=1) > 0

    await cluster.run_on("n1", work)


def delay_next(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, word: bytes, seconds: float) -> None:
    """Delay n1's responses by `seconds`, starting when it next runs a message that contains `word`."""
    run, network = Executor.run, cluster.computers.network

    def run_and_cut(self: Executor, view: Any, address: str, message: bytes, *rest: Any) -> Any:
        if word in message:
            monkeypatch.setattr(Executor, "run", run)
            cut(cluster, "n1", "test")
            network.clock.after(seconds, cluster.heal)
        return run(self, view, address, message, *rest)

    monkeypatch.setattr(Executor, "run", run_and_cut)


async def test_lease_deadline_counts_from_when_the_request_was_sent(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """LEASE-3: The holder's deadline does not depend on how late the responses arrive."""
    await cluster.start(1)
    delay_next(cluster, monkeypatch, b"take", 2)
    async with cluster.connect() as client, client.lease(NAME, duration=20) as lease:
        assert 17 < lease.seconds_left <= 18
        delay_next(cluster, monkeypatch, b"renew", 2)
        await asyncio.sleep(lease.seconds_left - 15 + 3)  # the renewal was due at 15
        assert lease.seconds_left == pytest.approx(17, abs=0.1)


@pytest.mark.parametrize("delay", [1.2, 3])
async def test_a_late_grant_is_renewed_before_its_block_begins(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, delay: float
) -> None:
    """LEASE-3: If the leader has expired the lease in the meantime, it is acquired again."""
    await cluster.start(1)
    delay_next(cluster, monkeypatch, b"take", delay)
    async with cluster.connect() as client, client.lease(NAME, duration=2) as lease:
        assert lease.seconds_left > 1.9
        assert await RawClient(client).lease(NAME, "renew", lease.token) is True


@pytest.mark.extended
async def test_a_refused_renewal_ends_the_lease_at_once(client: Client, raw: RawClient) -> None:
    """[ACTOR-51], LEASE-4."""
    began = now()
    with pytest.raises(LeaseLostError, match="it expired or was revoked"):  # noqa: PT012
        async with client.lease(NAME, duration=8) as lease:
            await raw.lease(NAME, "release", lease.token)
            await asyncio.sleep(60)
    assert now() - began < 2.1


@pytest.mark.extended
@pytest.mark.parametrize("is_holder", [False, True])
async def test_a_lease_in_a_snapshot_still_has_its_holder(cluster: Cluster, is_holder: bool) -> None:
    """[ACTOR-52], LEASE-3: After all nodes crash, other nodes must wait for the lease, but its
    holder need not.
    """
    system = await cluster.start(1, setup, kept_entries=0)
    lease, _ = await hold_on(cluster, "n1", 20)
    assert await cluster.run_on("n1", DistributedActorSystem.create_snapshot)
    await cluster.kill("n1")
    began = now()
    await cluster.restart("n1")
    assert await (cluster.run_on("n1", held) if is_holder else held(system)) > lease.token
    assert now() - began < 5 if is_holder else 25 <= now() - began < 30


@pytest.mark.extended
async def test_a_waiter_that_catches_up_by_a_snapshot_gets_the_free_lease(cluster: Cluster) -> None:
    """[ACTOR-50], REPLICA-11: The waiter never sees the batch that released the lease."""
    await cluster.start(3, setup, kept_entries=0)
    leader, (late, other) = await cluster.leader(), await followers(cluster)
    lease, holding = await hold_on(cluster, leader, 600)
    waiting = asyncio.create_task(cluster.run_on(late, held))
    await asyncio.sleep(0.1)
    cluster.partition({late}, {leader, other})
    holding.cancel()
    await asyncio.sleep(20)
    await cluster.run_on(leader, DistributedActorSystem.create_snapshot)
    cluster.heal()
    assert await asyncio.wait_for(waiting, 20) > lease.token


async def test_a_computer_that_was_suspended_has_lost_its_leases(cluster: Cluster) -> None:
    """[ACTOR-51] Timers stand still during a suspend, so the holder polls its clock."""
    await cluster.start(3)
    holder = (await followers(cluster))[0]
    lease, holding = await hold_on(cluster, holder, 600)
    await asyncio.sleep(1)  # by its timers, the next renewal is due in 149 s
    host_of(cluster, holder).clock_rate = 1000
    assert not lease.is_held
    with pytest.raises(LeaseLostError):
        await asyncio.wait_for(holding, 2 * CHECK_SECONDS)


@pytest.mark.extended
async def test_a_node_that_shuts_down_gives_its_leases_back(
    system: DistributedActorSystem, client: Client
) -> None:
    """[ACTOR-51] Shutdown releases the leases of running tasks, and fails the calls that are
    waiting for one.
    """
    using = asyncio.create_task(held(system, 60, duration=600))
    await asyncio.sleep(1)
    waiting, next_one = asyncio.create_task(held(system)), asyncio.create_task(held(client, timeout=3))
    await asyncio.sleep(1)
    await system.shutdown()
    with pytest.raises(LeaseLostError, match="this node has shut down"):
        await using
    with pytest.raises(SystemStoppedError):
        await waiting
    assert await next_one > 0


@pytest.mark.extended
async def test_stopped_node_holds_no_lease(system: DistributedActorSystem) -> None:
    """[ACTOR-51] The lease is lost even while its block is still cleaning up, and even if the node has
    restarted.
    """
    seen = list[Lease]()

    async def use() -> None:
        async with system.lease(NAME, duration=600) as lease:
            seen.append(lease)
            try:
                await asyncio.sleep(60)
            finally:
                await asyncio.sleep(60)

    using = asyncio.create_task(use())
    await until(lambda: seen)
    await system.shutdown()
    assert not seen[0].is_held
    assert not using.done()
    with pytest.raises(LeaseLostError):
        await using


@pytest.mark.extended
async def test_a_removed_member_loses_its_leases_and_a_learner_holds_one(cluster: Cluster) -> None:
    """[ACTOR-50], [ACTOR-51] The removed member loses its leases although it could keep renewing them as a
    client.
    """
    system = await cluster.start(3)
    _, holding = await hold_on(cluster, "n3", 10)
    await system.change_members(remove=["n3"])
    with pytest.raises(LeaseLostError, match="no longer a member"):
        await holding
    await cluster.run_on("n1", held)
    waiting = asyncio.create_task(cluster.run_on("n3", held))
    await asyncio.sleep(5)
    assert not waiting.done()
    await system.change_members(learners=["n3"])
    assert await waiting > 0


async def test_lease_rejects_invalid_arguments_and_an_unstarted_node() -> None:
    """[ACTOR-37], [ACTOR-50]."""
    alone = node(size=1)
    for name, options in (("$mine", {}), ("", {}), ("a", {"duration": 0.05}), ("a", {"timeout": -1})):
        with pytest.raises(ValueError, match=r"names starting with|bytes|duration must|timeout must"):
            alone.lease(name, **options)
    with pytest.raises(RuntimeError, match="needs a started node"):
        await held(alone)


@pytest.mark.platforms("linux", "darwin", reason="Windows has no clock_gettime")
def test_the_clock_counts_while_the_computer_is_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-51] Linux provides a separate clock that includes suspended time."""
    monkeypatch.setattr(time, "clock_gettime", lambda clock: clock)
    # The module binds `clock_gettime` when it is imported, so run a fresh copy.
    monkeypatch.setattr(native, "uptime", runpy.run_path(native.__file__)["uptime"])
    assert Platform().uptime() == getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def test_lease_repr_shows_its_name_and_token() -> None:
    assert repr(Lease("a", 7, LeaseDeadlines(1, 0), float)) == "<Lease 'a', token 7>"
