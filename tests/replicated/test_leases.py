"""Leases of nodes in one process (guarantees.md)."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from casty import DistributedActorSystem, LeaseLostError, StorageError, SystemStoppedError
from casty.base.platform import Platform
from casty.replicated import leases
from casty.replicated.lease_times import LeaseDeadlines
from casty.types import Lease
from tests.cluster.harness import BOUND, client, cluster, leader_of, node, others, until, within

NAME = "reports"


async def held(system: DistributedActorSystem, **options: Any) -> int:
    """Holds the lease for a moment, and returns its token."""
    async with system.lease(NAME, **options) as lease:
        assert lease.is_held
        return lease.token


def waits(system: DistributedActorSystem) -> bool:
    """Whether the node waits for the lease."""
    return NAME in system._parts.leases._changes


async def test_a_lease_has_one_holder_and_the_next_follows_at_once() -> None:
    """[ACTOR-50], [ACTOR-51]: on all nodes, and in several tasks of one node."""
    async with cluster() as nodes:
        tokens, holders = list[int](), list[str]()

        async def use(system: DistributedActorSystem) -> None:
            async with system.lease(NAME, duration=600) as lease:
                tokens.append(lease.token)
                holders.append(str(system.node_id))
                await system.read_barrier(timeout=BOUND)
                assert holders == [system.node_id]
                holders.clear()
            assert not lease.is_held

        await within(asyncio.gather(*(use(system) for system in (*nodes, *nodes))))
        assert tokens == sorted(set(tokens))
        assert len(tokens) == 6


async def test_to_wait_for_a_lease_costs_no_entry_in_the_log() -> None:
    """[ACTOR-50]: the node watches its own table."""
    async with node(size=1) as alone, alone.lease(NAME, duration=600):
        index = alone.commit_index
        waiting = asyncio.create_task(held(alone))
        await until(lambda: waits(alone))
        for _ in range(10):
            await alone.read_barrier(timeout=BOUND)
        assert alone.commit_index == index
        waiting.cancel()


async def test_the_block_is_cancelled_before_the_lease_ends() -> None:
    """[ACTOR-51]: the majority is gone, so nothing renews the lease."""
    async with cluster() as nodes:
        here = (await leader_of(nodes)) if nodes[0].is_leader else nodes[0]
        seen = list[object]()

        async def use() -> None:
            async with here.lease(NAME, duration=1.0) as lease:
                seen.append(lease)
                await asyncio.gather(*(each.shutdown() for each in others(nodes, here)))
                try:
                    await asyncio.sleep(BOUND)
                finally:
                    seen.append(lease.is_held)
                    await asyncio.sleep(0)  # it can still wait
                    seen.append("cleaned up")

        with pytest.raises(LeaseLostError, match="'reports' was lost: it was not renewed in time"):
            await use()
        lease, *rest = seen
        assert isinstance(lease, Lease)
        assert (rest, lease.is_held, lease.seconds_left) == ([True, "cleaned up"], False, 0)


async def test_another_node_takes_the_lease_of_one_that_is_gone() -> None:
    """[ACTOR-52]: after the duration that the holder has chosen, not that of the next one."""
    async with cluster() as nodes:
        here = next(each for each in nodes if not each.is_leader)
        async with here.lease(NAME, duration=2.0) as lease:
            for renewer in here._parts.leases._renewers:
                renewer.end()  # as if the process were gone
            loop = asyncio.get_running_loop()
            began = loop.time()
            token = await within(held(others(nodes, here)[0], duration=0.1))
            assert not lease.is_held
            assert token > lease.token
            assert loop.time() - began > 2.0


async def test_the_leader_frees_a_lease_that_nothing_wants(monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-52]: a program may use a name for each order, and its node may die."""
    monkeypatch.setattr(leases, "FORGET_SECONDS", 0.1)
    async with node(size=1) as alone, alone.lease("kept"):
        await alone._parts.leases.execute("take", NAME, 0, "n9", b"", b"", 1)
        assert alone._parts.leases.table.grants.keys() == {"kept", NAME}
        await until(lambda: alone._parts.leases.table.grants.keys() == {"kept"})


async def test_a_node_that_waits_in_vain_names_the_holder() -> None:
    """[ACTOR-50]."""
    async with node(size=1, node_id="n1") as alone:
        await alone.wait_ready(BOUND)
        async with alone.lease(NAME):
            with pytest.raises(TimeoutError, match=r"'reports' in 0\.05 s: node n1 has it"):
                await held(alone, timeout=0.05)


async def test_a_failed_disk_ends_the_block() -> None:
    """[ACTOR-51]: the `async with` block of the system raises the reason."""

    async def use() -> None:
        async with node(size=1) as alone, alone.lease(NAME, duration=600):
            alone._parts.node.failure.happen(StorageError("the disk is gone"))
            await asyncio.sleep(BOUND)

    with pytest.raises(StorageError, match="the disk is gone"):
        await use()


async def test_errors_of_the_block_pass_unchanged() -> None:
    """[ACTOR-51]: also a TimeoutError."""
    async with node(size=1) as alone:
        for error in (ValueError("mine"), TimeoutError("mine")):
            with pytest.raises(type(error), match="mine"):
                async with alone.lease(NAME):
                    raise error
        assert await within(held(alone)) > 0


@pytest.mark.parametrize("is_answered", [False, True])
async def test_a_call_that_is_cancelled_leaves_no_lease_behind(
    is_answered: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-50]: although the command that takes the lease is on its way, or is just answered."""
    async with node(size=1) as alone:
        await alone.wait_ready(BOUND)
        execute = alone._parts.log_client.execute
        sent, go_on = asyncio.Event(), asyncio.Event()

        async def slow(command: Any, machine: str, seconds: float) -> Any:
            result = await execute(command, machine, seconds)
            if command[0] == "take":
                sent.set()
                await go_on.wait()
                if is_answered:
                    alone._parts.node.loop.call_soon(task.cancel)  # before the task sees its result
            return result

        monkeypatch.setattr(alone._parts.log_client, "execute", slow)
        task = asyncio.create_task(held(alone, duration=600))
        await within(sent.wait())
        if not is_answered:
            task.cancel()
            await asyncio.sleep(0)
        go_on.set()
        with pytest.raises(asyncio.CancelledError):
            await task
        monkeypatch.undo()
        assert await within(held(alone)) > 0


async def test_the_holder_counts_from_before_it_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    """LEASE-3: however late the answers come."""
    async with node(size=1) as alone:
        late, now, log = 0.0, alone._parts.leases.now, alone._parts.log_client
        began = now()
        renewed = asyncio.Event()

        async def slow(call: Any, *arguments: Any) -> Any:
            nonlocal late
            result = await call(*arguments)
            if call.__name__ == "renew":
                renewed.set()
            late += 100.0
            return result

        monkeypatch.setattr(alone._parts.leases, "now", lambda: began + late)
        monkeypatch.setattr(log, "execute", partial(slow, log.execute))
        monkeypatch.setattr(alone._parts.leases, "renew", partial(slow, log.renew))
        async with alone.lease(NAME, duration=600) as lease:
            assert lease.seconds_left == pytest.approx(500)
            late += 100.0
            await within(renewed.wait())  # it was due 150 s after the first question
            await asyncio.sleep(0)
            assert lease.seconds_left == pytest.approx(500)


async def test_a_refused_node_waits_for_a_change_of_its_table(monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-50]: its table is older than the answer, so it would ask the same again."""
    async with node(size=1) as alone:
        commands = list[Any]()

        async def refuse(command: Any, machine: str, seconds: float) -> int:
            commands.append(command)
            return 0

        monkeypatch.setattr(alone._parts.log_client, "execute", refuse)
        waiting = asyncio.create_task(held(alone))
        await until(lambda: commands)
        for _ in range(10):
            await alone.read_barrier(timeout=BOUND)
        assert len(commands) == 1
        monkeypatch.undo()
        await alone._parts.leases.execute("take", NAME, 0, "n9", b"", b"", 1)
        assert await within(waiting) > 0


@pytest.mark.parametrize("is_other_disk", [False, True])
async def test_a_lease_in_a_snapshot_still_has_its_holder(
    is_other_disk: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """LEASE-3: after a crash of all nodes, others wait. The holder itself does not."""
    token = 0
    for _ in range(2):
        async with node(size=1, node_id="n1", persistence_dir=tmp_path) as alone:
            alone.set_apply_callback(lambda command: None)
            alone.set_snapshot_callbacks(lambda: b"", lambda data: None)
            await alone.wait_ready(BOUND)
            if is_other_disk:
                monkeypatch.setattr(alone._parts.leases, "_is_of_earlier_boot", lambda grant: False)
            began = alone._parts.leases.now()
            async with alone.lease(NAME, duration=0.5 if is_other_disk else 600) as lease:
                assert lease.token > token
                assert not (token and is_other_disk) or alone._parts.leases.now() - began > 0.5
                token = lease.token
                await alone.create_snapshot()
                monkeypatch.setattr(alone._parts.leases, "_give_back", lambda name, token, duration: None)


async def test_a_computer_that_was_suspended_has_lost_its_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-51]: its timers stand still meanwhile, so it looks at the clock again and again."""
    monkeypatch.setattr(leases, "CHECK_SECONDS", 0.01)
    async with node(size=1) as alone:
        slept, now = 0.0, alone._parts.leases.now
        monkeypatch.setattr(alone._parts.leases, "now", lambda: now() + slept)

        async def use() -> None:
            nonlocal slept
            async with alone.lease(NAME, duration=600) as lease:
                await asyncio.sleep(0)  # the next renewal is due in 150 s of its timers
                before = lease.is_held
                slept = 3600.0
                assert (before, lease.is_held) == (True, False)
                await asyncio.sleep(BOUND)

        with pytest.raises(LeaseLostError):
            await use()


async def test_a_node_that_shuts_down_gives_its_leases_back() -> None:
    """[ACTOR-51]: those of tasks that still run. Calls that wait for one end, too."""
    async with cluster() as nodes:
        here, there = nodes[0], nodes[1]
        got = asyncio.Event()

        async def use() -> None:
            async with here.lease(NAME, duration=600):
                got.set()
                await asyncio.sleep(BOUND)

        using = asyncio.create_task(use())
        await within(got.wait())
        waiting = asyncio.create_task(held(here))
        await until(lambda: waits(here))
        next_one = asyncio.create_task(held(there))
        await here.shutdown()
        with pytest.raises(LeaseLostError, match="this node has shut down"):
            await using
        with pytest.raises(SystemStoppedError):
            await waiting
        assert await within(next_one) > 0


async def test_a_node_that_has_ended_holds_no_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-51]: although the block still cleans up. The node may have started again meanwhile."""
    monkeypatch.setattr(leases, "DRAIN_SECONDS", 0.01)
    got, go_on = asyncio.Event(), asyncio.Event()
    seen = list[Lease]()

    async def use(system: DistributedActorSystem) -> None:
        async with system.lease(NAME, duration=600) as lease:
            seen.append(lease)
            got.set()
            try:
                await asyncio.sleep(BOUND)
            finally:
                await go_on.wait()

    async with node(size=1) as alone:
        using = asyncio.create_task(use(alone))
        await within(got.wait())
        was_held = seen[0].is_held
    assert (was_held, seen[0].is_held) == (True, False)
    go_on.set()
    with pytest.raises(LeaseLostError):
        await using


async def test_a_learner_can_hold_a_lease_and_a_node_without_the_log_cannot() -> None:
    """[ACTOR-50]."""
    async with (
        node(size=1, node_id="n1") as alone,
        node(alone, size=1, node_id="n2", join_only=True) as learner,
        client(alone, node_id="outside") as outside,
    ):
        await alone.change_members(learners=["n2"], timeout=BOUND)
        async with alone.lease(NAME):
            waiting = asyncio.create_task(held(learner))
            await until(lambda: waits(learner))
        assert await within(waiting) > 0
        with pytest.raises(RuntimeError, match=r"lease\(\) needs a node that has the log.*learners="):
            await held(outside)


async def test_invalid_calls() -> None:
    """[ACTOR-37], [ACTOR-50]."""
    alone = node(size=1)
    for name, options in (("$mine", {}), ("", {}), ("a", {"duration": 0.05}), ("a", {"timeout": -1})):
        with pytest.raises(ValueError, match=r"names with|bytes|duration must|timeout must"):
            alone.lease(name, **options)
    with pytest.raises(RuntimeError, match="needs a started node"):
        await held(alone)


def test_the_clock_counts_while_the_computer_is_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-51]: Linux has a clock of its own for that."""
    monkeypatch.setattr(time, "clock_gettime", lambda clock: clock)
    assert Platform().uptime() == getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def test_a_lease_shows_its_name_and_token() -> None:
    """For log lines."""
    assert repr(Lease("a", 7, LeaseDeadlines(1, 0), float)) == "<Lease 'a', token 7>"
