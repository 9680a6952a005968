"""Members with a wrong clock, a failing computer, another state, or an older version."""

from __future__ import annotations

import asyncio
import re
import sqlite3
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from casty import (
    ApplyError,
    CommandRefusedError,
    DiskStateMachine,
    DistributedActorSystem,
    NotExecutedError,
    StorageError,
)
from casty.log.machines import StateMachines
from casty.testing import Cluster
from casty.types import LogPosition
from tests.cluster.harness import BOUND, client, free_port, node, within
from tests.cluster.notes import Members, Notes

YEAR = 365 * 86400.0


def set_clock(cluster: Cluster, name: str, offset: float) -> None:
    host = cluster.computers.hosts[cluster.computers.names.index(name)]
    vars(host.process)["time"] = lambda: 1e9 + host.clock.now + offset


async def with_clocks(cluster: Cluster, members: Members) -> DistributedActorSystem:
    system = await cluster.start(3, members)
    for name in members:
        set_clock(cluster, name, YEAR * 30)
    await asyncio.sleep(2)
    return system


async def tick(system: DistributedActorSystem, seconds: int) -> None:
    for number in range(seconds):
        await system.execute(number, to="notes")
        await asyncio.sleep(1)


@pytest.mark.parametrize("error", [YEAR, -YEAR])
async def test_the_clock_of_the_leader_alone_does_not_move_the_log(
    cluster: Cluster, error: float, caplog: pytest.LogCaptureFixture
) -> None:
    """REQUEST-3, PEER-21."""
    system = await with_clocks(cluster, members := Members())
    await tick(system, 2)
    set_clock(cluster, leader := await cluster.leader(), YEAR * 30 + error)
    await tick(system, 6)
    assert all(0.9 < later - earlier < 1.1 for earlier, later in pairwise(members[leader].times))
    assert f"the clock of {leader} is 31,536,000.0 s {'ahead of' if error > 0 else 'behind'}" in caplog.text


async def test_a_log_that_is_ahead_of_all_clocks_goes_on(cluster: Cluster) -> None:
    """REQUEST-3: also under the next leader."""
    system = await with_clocks(cluster, members := Members())
    await tick(system, 1)
    for name in members:
        set_clock(cluster, name, YEAR * 29)
    await tick(system, 5)
    await system.transfer_leadership()
    await tick(system, 5)
    assert [later - earlier for earlier, later in pairwise(members["n1"].times)] == pytest.approx(
        [1] * 10, abs=0.1
    )


async def test_open_commands_keep_their_order_when_their_session_ends(cluster: Cluster) -> None:
    """SESSION-4."""
    system = await cluster.start(1, members := Members())
    set_clock(cluster, "n1", YEAR * 30)
    await system.execute(0, to="notes")
    set_clock(cluster, "n1", YEAR * 31)
    calls: list[asyncio.Task[Any]] = []
    for number in range(1, 100):
        calls.append(asyncio.create_task(system.execute(number, to="notes")))
        await asyncio.sleep(0.0002)
    await asyncio.gather(*calls)
    assert members["n1"].lines == list(range(100))


class OnDisk(DiskStateMachine[str, None]):
    def apply(self, command: str, at: LogPosition) -> None: ...
    def snapshot(self) -> Iterator[bytes]:
        yield b""

    def restore_chunks(self, chunks: Iterator[bytes]) -> None: ...


def during(error: Exception, context: Exception) -> Exception:
    error.__context__ = context
    return error


def caused(error: Exception, cause: Exception) -> Exception:
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "in_memory", "on_disk"),
    [
        (ValueError(), False, True),
        (CommandRefusedError(), False, False),
        (caused(CommandRefusedError(), OSError()), False, False),
        (OSError(), True, True),
        (during(ValueError(), OSError()), True, True),
        (sqlite3.DatabaseError(), True, True),
        (MemoryError(), True, True),
        (sqlite3.OperationalError(), True, True),
        (sqlite3.IntegrityError(), False, True),
        (caused(ValueError(), OSError()), True, True),
        (ExceptionGroup("", [ValueError(), OSError()]), True, True),
    ],
)
def test_which_errors_come_from_the_computer(error: Exception, in_memory: bool, on_disk: bool) -> None:
    """COMMIT-9."""
    machines = StateMachines()
    machines.add("memory", Notes())
    machines.add("disk", OnDisk())
    assert [machines.is_local_error(name, error) for name in ("memory", "disk")] == [in_memory, on_disk]


class Full(Notes):
    def apply(self, command: Any, at: LogPosition) -> Any:
        if command == "huge":
            raise MemoryError
        return super().apply(command, at)


async def test_a_command_that_stops_all_members_can_be_skipped(tmp_path: Path) -> None:
    """COMMIT-9, COMMIT-5: its client hears of it, and does not send it again."""
    port, members = free_port(), Members(Full)

    def member(*skips: str) -> DistributedActorSystem:
        members(system := node(size=1, node_id="n1", port=port, persistence_dir=tmp_path, skip_entries=skips))
        return system

    async with client(f"127.0.0.1:{port}") as worker:
        call = asyncio.create_task(worker.execute("huge", to="notes", timeout=BOUND))
        with pytest.raises(StorageError, match="MemoryError") as failed:
            await within(member().serve())
        async with member(*re.findall(r"--skip-entries ([\w:]+)", str(failed.value))):
            with pytest.raises(ApplyError, match="skipped"):
                await call
            await worker.execute("small", to="notes", timeout=BOUND)
    assert members["n1"].lines == ["small"]


class Counting(Notes):
    def apply(self, command: Any, at: LogPosition) -> int:
        super().apply(command, at)
        return len(self.lines)


@pytest.mark.parametrize("is_leader", [False, True])
async def test_a_member_that_differs_from_a_majority_keeps_its_state_to_itself(
    cluster: Cluster, is_leader: bool
) -> None:
    """REQUEST-8: it hands over, also when it is told to lead."""
    system = await cluster.start(3, members := Members(Counting))
    leader = await cluster.leader()
    odd = next(name for name in members if (name == leader) == is_leader)
    members[odd].lines.append("only here")
    await tick(system, 35)
    with pytest.raises(NotExecutedError, match="serves no reads: a majority agrees on another result"):
        await cluster.run_on(odd, lambda member: member.read_barrier())
    with pytest.raises(RuntimeError, match="saves no snapshot"):
        await cluster.run_on(odd, lambda member: member.create_snapshot())
    await system.transfer_leadership(odd)
    assert await system.execute("next", to="notes") == 36
    assert await cluster.leader() != odd
    for name in members.keys() - {odd}:
        await cluster.run_on(name, lambda member: member.read_barrier())


@pytest.mark.parametrize("is_in_snapshot", [False, True])
async def test_a_restart_helps_only_if_the_wrong_state_is_in_no_snapshot(
    cluster: Cluster, is_in_snapshot: bool
) -> None:
    """STORE-21."""
    system = await cluster.start(3, members := Members(Counting))
    members["n3"].lines.append("only here")
    await tick(system, 2)
    if is_in_snapshot:
        await cluster.run_on("n3", lambda member: member.create_snapshot())
    await tick(system, 35)
    assert cluster.systems["n3"]._parts.raft_host.health.outvoted
    for _ in range(2):
        await cluster.restart("n3")
        assert bool(cluster.systems["n3"]._parts.raft_host.health.outvoted) == is_in_snapshot


class Renamed(Counting):
    def apply(self, command: Any, at: LogPosition) -> int:
        return -super().apply(command, at)


async def test_checks_of_an_earlier_version_outvote_no_member(cluster: Cluster) -> None:
    """PEER-21: a member that starts applies the old commands with the new version."""
    system = await cluster.start(3, members := Members(Counting))
    await tick(system, 35)
    members.kind = Renamed
    for name in list(members):
        await cluster.restart(name)
        await asyncio.sleep(3)
        for each in members:
            await cluster.run_on(each, lambda member: member.read_barrier())


class Versions(Members):
    """The nodes in `new` have a second machine, and those in `retired` have had it."""

    def __init__(self, *new: str) -> None:
        super().__init__()
        self.new, self.retired = set(new), set[str]()

    def __call__(self, system: DistributedActorSystem) -> None:
        super().__call__(system)
        if system.node_id in self.new:
            system.replicate("new", Notes())
        if system.node_id in self.retired:
            system.retire("new")


async def snapshot_and_restart(cluster: Cluster) -> None:
    for name in list(cluster.systems):
        await cluster.run_on(name, lambda member: member.read_barrier())
        await cluster.run_on(name, lambda member: member.create_snapshot())
        await cluster.restart(name)


async def test_an_unused_state_machine_does_not_prevent_a_rollback(cluster: Cluster) -> None:
    """REQUEST-5."""
    system = await cluster.start(3, members := Versions("n1", "n2", "n3"))
    await system.execute("kept", to="notes")
    members.new.clear()
    await snapshot_and_restart(cluster)
    assert [notes.lines for notes in members.values()] == [["kept"]] * 3


async def test_a_state_machine_is_removed_in_two_versions(cluster: Cluster) -> None:
    """REQUEST-5: the first one retires it."""
    system = await cluster.start(3, members := Versions("n1", "n2", "n3"))
    for name in ("new", "notes"):
        await system.execute("kept", to=name)
    members.new, members.retired = set(), members.new
    await snapshot_and_restart(cluster)
    with pytest.raises(NotExecutedError, match="no state machine 'new'"):
        await system.execute("late", to="new")
    members.retired.clear()
    await snapshot_and_restart(cluster)
    assert [notes.lines for notes in members.values()] == [["kept"]] * 3


async def test_a_state_is_dropped_only_when_all_members_retire_it(cluster: Cluster) -> None:
    """REQUEST-5: after that, an older version stops at the snapshot. It would begin with an empty state."""
    system = await cluster.start(3, members := Versions("n1", "n2", "n3"))
    await system.execute("kept", to="new")
    members.new, members.retired = {"n2", "n3"}, {"n1"}
    await cluster.restart("n1")
    with pytest.raises(RuntimeError, match="would drop state machine 'new', which n2, n3 may still have"):
        await cluster.run_on("n1", lambda member: member.create_snapshot())
    members.new, members.retired = set(), set(members)
    for name in ("n2", "n3"):
        await cluster.restart(name)
    assert await cluster.run_on("n1", lambda member: member.create_snapshot())
    members.new, members.retired = {"n1"}, set()
    with pytest.raises(TimeoutError, match=r"needs retire\('new'\)"):
        await cluster.restart("n1")


async def test_a_member_that_cannot_apply_only_replicates(cluster: Cluster) -> None:
    """REQUEST-8: it alone has the newest entries, so it must be elected."""
    system = await cluster.start(3, members := Versions("n1", "n2", "n3"))
    await cluster.kill("n3")
    await system.execute("only on two", to="new")
    await asyncio.sleep(1)
    for name in ("n1", "n2"):
        await cluster.kill(name)
    members.new.remove("n2")
    starting = asyncio.gather(cluster.restart("n2"), cluster.restart("n3"), return_exceptions=True)
    assert await system.execute("served", to="notes", timeout=30) == "served"
    assert await cluster.leader() == "n3"
    starting.cancel()
