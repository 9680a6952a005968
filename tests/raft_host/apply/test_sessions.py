"""The sessions and idempotency keys of `execute`: their headers, their limits, and how they survive."""

import asyncio
import re
import sys

import pytest

import casty
from casty import (
    ApplyError,
    CommitUncertainError,
    CursorExpiredError,
    IdempotencyKeyReusedError,
    ReplicatedActor,
    StoreFullError,
)
from casty.raft_host.apply import sessions
from casty.raft_host.command_headers import Header, split_header
from tests.cluster.harness import BOUND
from tests.raft_host.desks import Desks, DrawNumber, NumberDesk, SlowDesk, TurnedAwayError, draw, outcome, until

SESSION = b"s" * 16


@pytest.mark.parametrize(
    ("header", "array", "value"),
    [
        (Header(5, 2), "92 05 02", b"\x07"),
        (Header(5, 2, SESSION, capacity=9), f"94 05 02 c410{SESSION.hex()} 09", b""),
        (Header(5, 2, SESSION, 4, 3, 60, b"k"), f"97 05 02 c410{SESSION.hex()} 04 03 3c c4016b", b"\x07"),
    ],
    ids=["plain", "open", "execute"],
)
def test_a_header_has_three_forms(header, array, value):
    """[EXECUTE-1]"""
    fields = bytes.fromhex(array)
    assert header.pack() == b"\xc1" + len(fields).to_bytes(2) + fields
    assert split_header(header.pack() + value) == (header, value)


@pytest.mark.parametrize("data", ["c1", "c1 0003 92 05", "c1 0004 93 05 02 01", "c1 0006 94 05 02 c400 09"])
def test_a_header_of_another_form_is_unreadable(data):
    """[EXECUTE-1]"""
    with pytest.raises(ValueError, match="unknown form"):
        split_header(bytes.fromhex(data))


@pytest.mark.extended
async def test_a_key_gives_the_first_outcome_until_it_expires(cluster):
    """[EXECUTE-4], [EXECUTE-5] That holds on every member, and after all have restarted from snapshots."""
    desks = await Desks.start(cluster, idempotency_seconds=60)

    async def both(member):
        return [await desks.execute(member, name, idempotency_key=name) for name in ("ale", "bad")]

    first = await both("n1")
    assert first == [1, (TurnedAwayError, "bad", 1)]
    await desks.execute("n1", "bun")
    assert await both("n2") == first
    await desks.snapshot(*desks)
    await desks.crash_all()
    assert await both("n3") == first
    assert await desks.execute("n1", "egg", idempotency_key="ale") == (IdempotencyKeyReusedError, "no")
    await cluster.advance(seconds=60)
    assert await desks.execute("n1", "egg", idempotency_key="ale") == 3


@pytest.mark.extended
async def test_a_full_table_refuses_only_new_keys_until_a_shorter_lifetime_frees_it(cluster, monkeypatch):
    """[EXECUTE-4]"""
    monkeypatch.setattr(sessions, "KEY_BYTES_MAX", 1000)
    desks = await Desks.start(cluster)
    results = [await desks.execute("n2", "ale", idempotency_key=key) for key in "abcda"]
    assert results == [1, 2, 3, (StoreFullError, "no"), 1]
    assert await desks.execute("n2", "without a key") == 4
    await cluster.advance(seconds=120)
    assert await desks.execute("n2", "ale", idempotency_key="d") == (StoreFullError, "no")
    for name in list(desks):
        await cluster.restart(name, desks.setup(idempotency_seconds=60))
    assert [await desks.execute("n2", "ale", idempotency_key=key) for key in "def"] == [5, 6, 7]


async def lose_an_answer(desks):
    """Return a call of n2 whose command has run, while n2 is cut off and the old leader has forgotten it."""
    await desks.execute("n2", "first")
    call = asyncio.create_task(desks.execute("n2", "cut off", timeout=None))
    await until(lambda: len(desks["n1"].names) == 2)
    desks.cluster.partition(["n2"], ["n1", "n3"])
    await asyncio.sleep(0.1)
    await desks.cluster.kill("n1")
    await desks.cluster.restart("n1")
    return call


@pytest.mark.extended
async def test_a_member_that_gets_its_own_command_in_a_snapshot_gets_the_result(cluster):
    """[EXECUTE-5]"""
    desks = await Desks.start(cluster, options={"kept_entries": 0})
    call = await lose_an_answer(desks)
    await desks.execute("n1", "later")
    await desks.snapshot("n1", "n3")
    await cluster.restart("n1")
    await cluster.restart("n3")
    assert desks["n2"].names == ["first"]
    cluster.heal()
    assert await call == 2
    assert desks.names == [["first", "cut off", "later"]] * 3


@pytest.mark.extended
async def test_an_idle_caller_whose_session_has_ended_opens_another(cluster, monkeypatch):
    """[EXECUTE-2]"""
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 1)
    desks = await Desks.start(cluster)
    assert [await desks.execute(name, name) for name in ("n1", "n2", "n1", "n2")] == [1, 2, 3, 4]


@pytest.mark.extended
@pytest.mark.parametrize(("limit", "value"), [("SESSIONS_MAX", 1), ("RESULT_BYTES_MAX", 500)])
async def test_a_retry_whose_session_or_result_is_gone_is_uncertain(cluster, monkeypatch, limit, value):
    """[EXECUTE-2], [EXECUTE-3] The command does not run again, and the caller's next one works."""
    monkeypatch.setattr(sessions, limit, value)
    desks = await Desks.start(cluster)
    call = await lose_an_answer(desks)
    await desks.execute("n3", "other")
    cluster.heal()
    assert await call == (CommitUncertainError, "maybe")
    assert await desks.execute("n2", "next") == 4
    assert desks["n2"].names == ["first", "cut off", "other", "next"]


@pytest.mark.extended
async def test_a_skipped_entry_uses_up_its_number_and_its_key(cluster):
    """[EXECUTE-2] Otherwise, the caller's next copy would halt the callback again."""

    class Fragile(NumberDesk):
        def apply(self, command: DrawNumber):
            if command.name == "poison":
                raise KeyError(command.name)
            return super().apply(command)

    skips = []
    desks = await Desks.start(cluster, Fragile, size=1, options={"skip_entries": skips}, clients=True)
    call = asyncio.create_task(outcome(draw(desks.node, "poison", idempotency_key="k", timeout=None)))
    await asyncio.sleep(1)
    skips += re.findall(r"\d+:\d+:[0-9a-f]{8}", cluster.systems["n1"].health().reason)[:1]
    await cluster.restart("n1")
    assert await call == (ApplyError, "yes")
    assert await desks.execute("n1", "poison", idempotency_key="k") == (ApplyError, "yes")
    assert await draw(desks.node, "ale") == 1


class Turnstile(ReplicatedActor[int]):
    async def receive(self, msg, ctx):
        ctx.reply(msg)


@pytest.mark.slow
@pytest.mark.processes
async def test_a_restore_keeps_the_keys_of_its_backup_and_misleads_no_reader(tmp_path):
    """[EXECUTE-5], [EXECUTE-7] A reader that has seen a command after the backup is told."""

    def setup(system):
        system.replicate("turnstile", Turnstile)
        Desks(None).setup()(system)

    async def run_command(*arguments):
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "casty", *map(str, arguments), stdout=-1, stderr=-2
        )
        output, _ = await process.communicate()
        assert process.returncode == 0, output

    async with casty.embedded(tmp_path / "old", setup, port=0) as system:
        await system.ref("turnstile", Turnstile).ask(1, timeout=BOUND)
        await draw(system, "ale", idempotency_key="ale", timeout=BOUND)
        await run_command("backup", "create", tmp_path / "backup", "--seeds", system.listen)
        await draw(system, "bun", idempotency_key="bun", timeout=BOUND)
        commands = system.commands(after=0)
        kept, lost = [(await anext(commands))[1].index for _ in range(2)]
    await run_command("restore", tmp_path / "backup", tmp_path / "new", "--node-id", "n1")
    async with casty.embedded(tmp_path / "new", setup) as system:
        numbers = [
            await draw(system, name, idempotency_key=name, timeout=BOUND) for name in ("cod", "ale", "bun")
        ]
        assert numbers == [2, 1, 3]
        assert (await anext(system.commands(after=kept)))[0] == DrawNumber("cod")
        with pytest.raises(CursorExpiredError):
            await anext(system.commands(after=lost))


@pytest.mark.extended
async def test_a_reused_key_is_refused_even_if_the_member_lags(cluster):
    """[EXECUTE-4] A timeout in the wait for the local state would report the command as committed."""
    desks = await Desks.start(cluster, SlowDesk)
    desks["n2"].seconds = 10
    await desks.execute("n1", "ale", idempotency_key="k")
    assert await desks.execute("n2", "bun", idempotency_key="k") == (IdempotencyKeyReusedError, "no")
