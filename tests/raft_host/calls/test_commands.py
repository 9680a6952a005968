"""`commands` follows the accepted commands without gaps, and says so when it cannot (EXECUTE-7)."""

import asyncio
from contextlib import aclosing

import pytest

from casty import CursorExpiredError
from casty.raft_host.apply import recent_commands
from casty.raft_host.calls.command_service import POLL_SECONDS
from tests.raft_host.desks import Desks, TurnedAwayError, draw, outcome

pytestmark = pytest.mark.extended

EXPIRED = CursorExpiredError, "no"


async def read(source, after, count):
    """Return the name and the index of the next commands."""
    async with aclosing(source.commands(after=after)) as commands:
        items = [await anext(commands) for _ in range(count)]
    return [(command.name, at.index) for command, at in items]


async def next_name(source, after):
    return (await read(source, after, 1))[0][0]


async def test_a_client_writes_and_watches_through_crashes_of_the_leader(cluster):
    """[EXECUTE-7] It gets each accepted command once and in order, and another reader resumes in the middle."""
    desks = await Desks.start(cluster, clients=True)
    async with cluster.connect() as client:
        reader = asyncio.create_task(read(client, 0, 5))
        results = []
        for name in ("a", "b", "bad", "c", "d", "e"):
            call = asyncio.create_task(outcome(draw(client, name, timeout=30)))
            if name in ("b", "d"):
                leader = await cluster.leader()
                await asyncio.sleep(0.002)
                await cluster.kill(leader)
                await cluster.restart(leader)
            results.append(await call)
        seen = await reader
    assert results == [1, 2, (TurnedAwayError, "bad", 2), 3, 4, 5]
    assert [name for name, _ in seen] == list("abcde")
    assert await read(desks.node, seen[1][1], 3) == seen[2:]


async def test_a_member_watches_both_kinds_of_command_after_it_has_applied_them(cluster):
    """[EXECUTE-7] A retry with a key is no further command, and an idle watch outlasts its polls."""
    desks = await Desks.start(cluster, version=3)

    async def watch(system):
        commands = system.commands(after=system.last_applied)
        seen = []
        for _ in range(3):
            command, at = await anext(commands)
            assert command.name in desks["n2"].names
            seen.append((command.name, at.version, round(at.time)))
        return seen

    watcher = asyncio.create_task(cluster.run_on("n2", watch))
    await asyncio.sleep(2.5 * POLL_SECONDS)
    await desks.append("n3", "ale")
    for name in ("bun", "bun", "cod"):
        await desks.execute("n3", name, idempotency_key=name)
    now = pytest.approx(cluster.now.timestamp(), abs=1)
    assert await watcher == [("ale", 3, now), ("bun", 3, now), ("cod", 3, now)]


async def test_below_a_snapshot_only_the_last_accepted_command_can_be_resumed(cluster):
    """[EXECUTE-5], [EXECUTE-7] A position that the log has not reached is refused too."""
    desks = await Desks.start(cluster, clients=True)
    for name in ("a", "b", "bad"):
        await desks.execute("n1", name)
    (_, behind), (_, current) = await read(desks.node, 0, 2)
    await desks.snapshot(*desks)
    await desks.crash_all()
    await desks.execute("n1", "c")
    got = [await outcome(next_name(desks.node, after)) for after in (current, behind, 0, 10**6)]
    assert got == ["c", EXPIRED, EXPIRED, EXPIRED]


async def test_a_reader_that_falls_behind_the_recent_commands_is_told(cluster, monkeypatch):
    """[EXECUTE-7] Here, there is room for two commands."""
    monkeypatch.setattr(recent_commands, "BYTES_MAX", 3000)
    desks = await Desks.start(cluster, clients=True)
    names = [letter * 1000 for letter in "abcd"]
    indexes = [0]
    for name in names:
        await desks.execute("n1", name)
        indexes.append((await read(desks.node, indexes[-1], 1))[0][1])
    got = [await outcome(next_name(desks.node, after)) for after in indexes[:4]]
    assert got == [EXPIRED, EXPIRED, *names[2:]]


async def test_a_backlog_larger_than_a_frame_arrives_in_pages(cluster):
    """[EXECUTE-7]"""
    desks = await Desks.start(cluster, options={"max_frame_size": 1 << 16}, clients=True)
    names = [letter * size for letter, size in zip("abcde", (20_000, 10, 60_000, 20_000, 20_000), strict=True)]
    for name in names:
        await desks.execute("n1", name)
    assert [name for name, _ in await read(desks.node, 0, 5)] == names


@pytest.mark.parametrize(("after", "error"), [(-1, ValueError), ("7", TypeError), (None, TypeError)])
async def test_an_invalid_position_is_refused_at_once(cluster, after, error):
    node = await cluster.start(1)
    with pytest.raises(error, match="after"):
        node.commands(after=after)
