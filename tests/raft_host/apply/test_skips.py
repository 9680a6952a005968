"""Entries that no member can read: appends refuse them, and `skip_entries` leaves them out."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest

from casty import ApplyError, DistributedActorSystem, SerializationError, StorageError
from casty.raft.types import Entry, EntryKind, Index, Term
from casty.raft_host.apply.skips import Skips, name_of
from tests.cluster.harness import (
    BOUND,
    Recorder,
    append,
    cluster,
    durable,
    leader_of,
    node,
    others,
    until,
    within,
)
from tests.raft_host.appliers import batch, bench
from tests.raft_host.harness import raft_of
from tests.raft_host.inside import raft_host_of
from tests.serialization.test_readable import UNREADABLE, Positive

BAD = b"\x92\x01"
"""A truncated msgpack value, which no member can decode."""


async def test_a_command_that_no_member_could_read_is_not_appended() -> None:
    """VALUE-8: An undecodable command is refused, because once committed it would stop Raft on every
    node at every start.
    """
    async with cluster(1) as (alone,):
        machine = Recorder(alone)
        assert await alone.append_command("before")
        last = alone.commit_index
        for command in (object(), *(value for value, _ in UNREADABLE.values())):
            with pytest.raises(SerializationError):
                await alone.append_command(command)
        assert await alone.append_command("after")
        assert alone.commit_index == last + 1
        assert machine.commands == ["before", "after"]


async def test_command_types_are_checked_even_before_an_apply_callback_is_set() -> None:
    """VALUE-2: A command is checked when it is appended, because a callback that is set later must be
    able to decode it.
    """
    async with cluster(1) as (alone,):
        with pytest.raises(SerializationError, match=r"type .*Positive may be unknown to other members"):
            await alone.append_command(Positive(1))


async def propose(leader: DistributedActorSystem, data: bytes) -> None:
    """Append raw bytes without the checks of `append_command`, as another implementation might."""
    outcome: asyncio.Future[object] = asyncio.get_running_loop().create_future()
    raft_host_of(leader).proposals.propose(data, outcome.set_result)
    assert await within(outcome) is None


async def with_bad_entry(directory: Path, size: int = 1) -> str:
    """Write a log with an undecodable entry between two commands, and return its name for `skip_entries`."""
    async with cluster(size, each=durable(directory)) as nodes:
        await append(nodes, "before")
        leader = await leader_of(nodes)
        await propose(leader, BAD)
        index = leader.commit_index
        await append(nodes, "after")
        return name_of(Index(index), raft_of(leader).log.entry(Index(index)))


async def until_it_ends(
    size: int,
    each: Callable[[int], dict[str, Any]],
    use: Callable[[list[DistributedActorSystem]], Awaitable[None]] | None = None,
    **options: Any,
) -> None:
    """Run a cluster until Raft fails on a node. `use` replaces the default of setting apply callbacks."""
    async with cluster(size, each=each, **options) as nodes:
        if use is None:
            Recorder(*nodes)
        else:
            await use(nodes)
        await asyncio.sleep(BOUND)


@pytest.mark.extended
async def test_members_continue_once_the_undecodable_entry_is_in_skip_entries(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """COMMIT-5: Every start fails with the same error until the entry is in `skip_entries`."""
    name = await with_bad_entry(tmp_path, 3)
    for _ in range(2):
        with pytest.raises(StorageError, match=rf"every member skip_entries=\['{name}'\]") as caught:
            await until_it_ends(3, durable(tmp_path))
        assert f"--skip-entries {name}" in str(caught.value)
    caplog.clear()
    async with cluster(3, each=durable(tmp_path), skip_entries=[name]) as nodes:
        machines = [Recorder(each) for each in nodes]
        await append(nodes, "new")
        await until(lambda: all(machine.commands == ["before", "after", "new"] for machine in machines))
    said = [record for record in caplog.records if "is skipped" in record.getMessage()]
    assert [record.levelno for record in said] == [logging.WARNING] * 3
    assert all(name in record.getMessage() for record in said)


@pytest.mark.extended
async def test_a_member_without_the_skip_stops_and_the_others_continue(tmp_path: Path) -> None:
    """COMMIT-5: No member skips an entry by itself."""
    name = await with_bad_entry(tmp_path, 3)

    def each(number: int) -> dict[str, Any]:
        return {**durable(tmp_path)(number), "skip_entries": [name] if number else []}

    seen: list[list[Any]] = []

    async def use(nodes: list[DistributedActorSystem]) -> None:
        machines = [Recorder(system) for system in nodes[1:]]
        await append(nodes, "new")
        await until(lambda: all(machine.commands == ["before", "after", "new"] for machine in machines))
        seen.extend(machine.commands for machine in machines)
        Recorder(nodes[0])

    with pytest.raises(StorageError, match="cannot be decoded on this node"):
        await until_it_ends(3, each, use)
    assert len(seen) == 2


@pytest.mark.parametrize("part", [1, 2], ids=["term", "checksum"])
async def test_skip_entries_with_a_wrong_term_or_checksum_stops_the_node(tmp_path: Path, part: int) -> None:
    """COMMIT-5: If the entry at that index differs from the one named, the node raises `StorageError`
    instead of skipping it.
    """
    name = await with_bad_entry(tmp_path)
    parts = name.split(":")
    parts[part] = {1: "77", 2: "00000000"}[part]
    other = ":".join(parts)
    text = rf"skip_entries names {other}, but entry \d+ is {name} on this node"
    with pytest.raises(StorageError, match=text):
        await until_it_ends(1, durable(tmp_path), skip_entries=[other])


async def test_a_readable_entry_that_is_named_is_skipped(tmp_path: Path) -> None:
    """COMMIT-5: An entry listed in `skip_entries` is skipped even if it can be decoded."""
    name = await with_bad_entry(tmp_path)
    before = Index(int(name.partition(":")[0]) - 1)
    async with cluster(1, each=durable(tmp_path), skip_entries=[name]) as (alone,):
        raft = raft_of(alone)
        good = name_of(before, raft.log.entry(before))
    async with cluster(1, each=durable(tmp_path), skip_entries=[name, good, "4711:3:9a0b1c2d"]) as (alone,):
        machine = Recorder(alone)
        await append([alone], "new")
        assert machine.commands == ["after", "new"]


async def test_no_op_and_members_entries_are_not_skipped() -> None:
    """COMMIT-5: Only commands can be skipped."""
    skips = Skips(["1:1:00000000"])
    for kind in (EntryKind.NOOP, EntryKind.MEMBERS):
        with pytest.raises(ValueError, match=f"entry 1 is not a command but a {kind} entry on this node"):
            skips.check(Index(1), Entry(Term(1), kind, b""))
    skips.check(Index(1), Entry(Term(1), EntryKind.COMMAND, b""))


async def test_a_skip_is_ignored_after_a_snapshot_replaced_the_entry(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """COMMIT-5: The snapshot already reflects the decision of the node that took it, and a log
    message says so.
    """
    name = await with_bad_entry(tmp_path)
    for boot in (1, 2):
        caplog.clear()
        async with cluster(1, each=durable(tmp_path), skip_entries=[name]) as (alone,):
            machine = Recorder(alone)

            def restore(data: bytes, machine: Recorder = machine) -> None:
                machine.commands = [data.decode()]

            def create(machine: Recorder = machine) -> bytes:
                return repr(machine.commands).encode()

            alone.set_snapshot_callbacks(create, restore)
            await append([alone], boot)
            if boot == 1:
                assert machine.commands == ["before", "after", 1]
                assert await within(alone.create_snapshot())
            else:
                assert machine.commands == ["['before', 'after', 1]", 2]
                assert (
                    f"entry {name} cannot be skipped here: it is already included in the snapshot"
                    in caplog.text
                )


@pytest.mark.extended
async def test_a_member_that_gets_a_snapshot_needs_no_skip(tmp_path: Path) -> None:
    """COMMIT-5: A member that catches up from a snapshot never sees the bad entry."""
    each = durable(tmp_path)
    async with cluster(3, each=each) as nodes:
        leader = await leader_of(nodes)
        present = [*others(nodes, leader)[:1], leader]
        away = next(number for number, system in enumerate(nodes) if system not in present)
        await nodes[away].shutdown()
        await append(present, "before")
        await propose(leader, BAD)
        index = Index(leader.commit_index)
        name = name_of(index, raft_of(leader).log.entry(index))
    first, second = (number for number in range(3) if number != away)

    def started(number: int, *seeds: DistributedActorSystem, **options: Any) -> DistributedActorSystem:
        return node(*seeds, size=3, node_id=f"n{number + 1}", **each(number), **options)

    async with (
        started(first, skip_entries=[name]) as one,
        started(second, one, skip_entries=[name]) as other,
    ):
        machines = [Recorder(one), Recorder(other)]
        leader = await append([one, other], "after")
        await until(lambda: all(machine.commands == ["before", "after"] for machine in machines))
        leader.set_snapshot_callbacks(lambda: b"before, after", lambda data: None)
        assert await within(leader.create_snapshot())
        restored: list[bytes] = []
        async with started(away, leader) as late:
            late.set_snapshot_callbacks(bytes, restored.append)
            machine = Recorder(late)
            await append([leader], "new")
            await until(lambda: machine.commands == ["new"])
        assert restored == [b"before, after"]


@pytest.mark.parametrize("data", [BAD, b"\xc1\x90", batch(0, 1).encode()], ids=["value", "no batch", "batch"])
async def test_the_caller_of_a_skipped_command_gets_an_error(data: bytes) -> None:
    """COMMIT-4, COMMIT-5: The command is committed, but not applied."""
    entry = Entry(Term(3), EntryKind.COMMAND, data)
    name = name_of(Index(1), entry)
    assert name == f"1:3:{crc32(data):08x}"
    async with bench(skips=[name]) as b:
        seen: list[Any] = []
        b.applier.set_apply_callback(seen.append)
        outcome, after = b.commit(1, entry, "after")
        with pytest.raises(ApplyError, match="entry 1 is committed, but was skipped because of skip_entries"):
            await within(outcome)
        assert await within(after)
        assert (seen, b.map.revision, b.applier.last_applied, b.fatal) == (["after"], b"", 2, [])


async def test_a_batch_that_cannot_be_read_stops_raft_and_names_the_skip() -> None:
    """COMMIT-5: Raft stops even without an apply callback, and no later batch is applied."""
    entry = Entry(Term(3), EntryKind.COMMAND, b"\xc1\x90")
    async with bench() as b:
        b.commit(1, entry, batch(0, 2))
        assert f"--skip-entries {name_of(Index(1), entry)}" in str(b.fatal[0])
        assert (b.map.revision, b.applier.in_store.value) == (b"", 0)


@pytest.mark.parametrize(
    ("names", "error", "text"),
    [
        ("4711:3:9a0b1c2d", TypeError, "must be a collection of names, not '4711:3:9a0b1c2d'"),
        (["4711"], ValueError, "must be INDEX:TERM:CHECKSUM, such as 4711:3:9a0b1c2d, not '4711'"),
        (["0:3:9a0b1c2d"], ValueError, "not '0:3:9a0b1c2d'"),
        (["4711:3:9A0B1C2D"], ValueError, "not '4711:3:9A0B1C2D'"),
        (["4711:3:9a0b1c2d\n"], ValueError, "not '4711:3:9a0b1c2d"),
        (
            ["5:3:9a0b1c2d", "5:4:9a0b1c2d"],
            ValueError,
            "two entries with the same index: 5:3:9a0b1c2d and 5:4:9a0b1c2d",
        ),
    ],
)
def test_an_invalid_entry_name_is_refused_before_the_start(
    names: Any, error: type[Exception], text: str
) -> None:
    """COMMIT-5: A malformed name in `skip_entries` raises an error instead of being ignored."""
    with pytest.raises(error, match=text):
        node(size=1, skip_entries=names)
