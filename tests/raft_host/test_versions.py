"""The time and the version of a command, which let a rule change in one rolling deploy (EXECUTE-8)."""

import asyncio
from contextlib import suppress

import pytest

from casty import ApplyError, CastyError, StorageError
from casty.types import LogPosition, Stamp
from tests.raft_host.desks import Desks, DrawNumber, LenientDesk, NumberDesk, TurnedAwayError, draw

pytestmark = pytest.mark.extended

MEMBERS = "n1", "n2", "n3"


class ClockDesk(NumberDesk):
    def apply(self, command: DrawNumber, at: Stamp):
        self.names.append(at.time)
        return at.time


class VersionDesk(NumberDesk):
    def apply(self, command: DrawNumber, at: Stamp):
        self.names.append(at.version)
        return at.version


async def restart_together(desks, members, version):
    """Restart members so that none of them remembers another's version."""
    await asyncio.gather(*map(desks.cluster.stop, members))
    await asyncio.gather(
        *(desks.cluster.restart(name, desks.setup(VersionDesk, version=version)) for name in members)
    )


async def test_the_time_is_the_same_on_every_member_and_in_a_replay(cluster):
    """[EXECUTE-8] Once the log has a time, `append_command` gets the current one too."""
    desks = await Desks.start(cluster, ClockDesk)
    first = await desks.execute("n1", "ale")
    assert first == pytest.approx(cluster.now.timestamp(), abs=0.1)
    await cluster.advance(seconds=60)
    assert await desks.append("n2", "bun") is True
    await cluster.restart("n3")
    assert desks.names == [desks["n1"].names] * 3
    assert desks["n1"].names == [first, pytest.approx(first + 60, abs=1)]


async def test_a_command_before_the_first_header_has_no_time(cluster):
    """[EXECUTE-8] A substitute would make a member that replays differ from one that has a snapshot."""
    stamps = []

    def apply(command: int, at: Stamp):
        stamps.append(at)

    await cluster.start(1, lambda system: system.set_apply_callback(apply))
    await cluster.run_on("n1", lambda system: system.append_command(1))
    assert stamps[0].version == 0
    with pytest.raises(RuntimeError, match="pass version=1"):
        _ = stamps[0].time


async def test_the_time_runs_on_after_a_clock_is_corrected(cluster):
    """[EXECUTE-8] If it stood still for the day by which it is ahead, nothing would expire."""
    desks = await Desks.start(cluster, ClockDesk, size=1)
    (host,) = cluster.computers.hosts
    host.wall_clock_offset += 86_400
    await asyncio.sleep(1)
    first = await desks.execute("n1", "ale")
    host.wall_clock_offset -= 86_400
    await asyncio.sleep(100)
    assert await desks.execute("n1", "bun") - first == pytest.approx(95, abs=0.5)


async def test_a_rule_changes_in_one_rolling_deploy(cluster):
    """[EXECUTE-8] Long names are accepted until the last member has the limit, and stay so in a replay."""

    class Limited(NumberDesk):
        def apply(self, command: DrawNumber, at: Stamp):
            if at.version >= 2 and len(command.name) > 5:
                raise TurnedAwayError("too long")
            return super().apply(command)

    desks = await Desks.start(cluster)
    for upgraded in MEMBERS:
        assert [await desks.append(name, "a long name") for name in MEMBERS] == [True] * 3
        if upgraded == "n3":
            assert [await desks.execute(name, "a long name") for name in MEMBERS] == [10, 11, 12]
        await cluster.restart(upgraded, desks.setup(Limited, version=2))
    for name in MEMBERS:
        assert await desks.append(name, "a long name") == (ApplyError, "yes")
        assert await desks.execute(name, "a long name") == (TurnedAwayError, "too long")
    await desks.crash_all()
    assert (desks.names, await desks.unready()) == ([["a long name"] * 12] * 3, [])


async def test_a_rollback_is_safe_until_a_command_follows_the_last_upgrade(cluster):
    """[EXECUTE-8]"""
    desks = await Desks.start(cluster, VersionDesk, version=1)
    for name, version in ("n1", 2), ("n2", 2), ("n1", 1), ("n2", 1):
        await cluster.restart(name, desks.setup(VersionDesk, version=version))
        assert await desks.execute(name, "a") == 1
    for version in (2, 1):
        for name in MEMBERS:
            await cluster.restart(name, desks.setup(VersionDesk, version=version))
    assert (await desks.execute("n1", "a"), await desks.unready()) == (1, [])


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_member_that_is_too_old_halts_until_it_is_upgraded(cluster, has_snapshot):
    """[EXECUTE-8] It neither applies nor restores anything, and the others keep the version."""
    desks = await Desks.start(cluster, VersionDesk, version=2)
    await desks.append("n3", "ale")
    if has_snapshot:
        await desks.snapshot("n3")
    with pytest.raises(StorageError, match=r"needs version 2 .* this node has version 1"):
        await cluster.restart("n3", desks.setup(VersionDesk, version=1))
    assert await desks.execute("n1", "bun") == 2
    assert (desks["n3"].names, await desks.unready()) == ([], ["n3"])
    await cluster.restart("n3", desks.setup(VersionDesk, version=2))
    assert (desks["n3"].names, await desks.unready()) == ([2, 2], [])


async def test_an_offline_member_holds_a_version_back_but_never_lowers_it(cluster):
    """[EXECUTE-8] In both cases, the leader has not heard from that member."""
    desks = await Desks.start(cluster, VersionDesk, version=1)
    await desks.execute("n1", "a")
    for next_version, expected in (2, 1), (3, 2):
        await cluster.stop("n3")
        await restart_together(desks, ["n1", "n2"], next_version)
        assert await desks.execute("n1", "a") == expected
        await cluster.restart("n3")
        assert await desks.execute("n3", "a") == expected
        await cluster.restart("n3", desks.setup(VersionDesk, version=next_version))
        assert await desks.execute("n3", "a") == next_version


async def test_a_member_that_has_yet_to_set_its_callback_holds_a_version_back(cluster):
    """[EXECUTE-8] It has restarted with its old code, which sets the callback after the start."""
    desks = await Desks.start(cluster, VersionDesk, version=1)
    await desks.execute("n1", "a")
    await restart_together(desks, ["n1", "n2"], 2)
    await cluster.restart("n3", lambda system: None)
    assert await desks.execute("n1", "a") == 1

    async def set_callback(system):
        desks.setup(VersionDesk, version=1)(system)

    await cluster.run_on("n3", set_callback)
    assert await desks.execute("n3", "a") == 1


async def test_a_leader_that_removes_itself_raises_no_version_past_an_offline_member(cluster):
    """[EXECUTE-8] For a moment, it leads a configuration that does not list it."""
    desks = await Desks.start(cluster, VersionDesk, size=4, version=1)
    await desks.execute("n1", "a")
    await cluster.stop("n4")
    await restart_together(desks, MEMBERS, 2)
    leader = await cluster.leader()

    async def keep_calling(system):
        while True:
            with suppress(CastyError):
                await draw(system, "a")
            await asyncio.sleep(0.001)

    callers = [asyncio.create_task(cluster.run_on(name, keep_calling)) for name in MEMBERS]
    await asyncio.sleep(0.1)
    await desks.node.change_members(remove=[leader])
    await asyncio.sleep(0.3)
    for caller in callers:
        caller.cancel()
    await cluster.restart("n4")
    assert set(desks["n4"].names) == {1}


async def test_removing_the_last_old_member_raises_the_version(cluster):
    """[EXECUTE-8]"""
    desks = await Desks.start(cluster, VersionDesk, version=1)
    await cluster.stop("n3")
    await restart_together(desks, ["n1", "n2"], 2)
    await desks.node.change_members(remove=["n3"])
    assert await desks.execute("n1", "a") == 2


async def test_the_replay_of_a_callback_that_takes_a_stamp_is_checked(cluster):
    """A callback without an index cannot have skipped a command that it once rejected."""
    desks = await Desks.start(cluster)
    for name in ("ale", "bad", "bun"):
        await desks.execute("n3", name)
    with pytest.raises(StorageError):
        await cluster.restart("n3", desks.setup(LenientDesk))
    assert await desks.unready() == ["n3"]


async def test_a_position_in_a_state_is_still_its_index_and_term(cluster):
    class Journal(NumberDesk):
        def apply(self, command: DrawNumber, at: LogPosition):
            self.names.append(at)

    desks = await Desks.start(cluster, Journal, size=1, version=1)
    await desks.append("n1", "a")
    (at,) = desks["n1"].names
    system = cluster.systems["n1"]
    assert system.decode_state(system.encode_state(at)) == LogPosition(at.index, at.term)
    name = b"casty.raft_host.apply.callbacks:LogPosition"
    of_2_0 = bytes.fromhex(f"c1010000000190c73c0192d92b{name.hex()}82a5696e64657807a47465726d02")
    assert system.decode_state(of_2_0) == LogPosition(7, 2)


async def test_a_running_node_cannot_change_its_version(cluster):
    desks = await Desks.start(cluster, size=1, version=1)

    async def set_again(system):
        system.set_apply_callback(desks["n1"].apply, version=2)

    with pytest.raises(RuntimeError, match="restart the node"):
        await cluster.run_on("n1", set_again)
