"""The log guide's lock service, run as a reader would run it, and the guarantees that it relies on."""

import asyncio
import re
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from types import ModuleType
from typing import Any
from uuid import uuid4

import pytest

import casty
from casty import ApplicationError, DistributedActorSystem, IdempotencyKeyReusedError, StorageError
from casty.raft_host.apply import recent_commands, sessions
from casty.testing import Cluster
from tests.cluster.harness import free_port, until
from tests.examples.terminal import output_of, running
from tests.project.documents import GUIDE, blocks, namespace
from tests.support import run

pytestmark = pytest.mark.extended

LOCKS = blocks(GUIDE)["locks"][0]
MEMBER = blocks(GUIDE)["log"][0]
VERSION = blocks(GUIDE)["version"][0]
FOLLOW = blocks(GUIDE)["follow"][0]
REPLAY = '''\
import asyncio
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path

import casty
from locks import Acquire, Locks

RECORDING = Path(__file__).with_name("released_log.zip")
COMMANDS = [Acquire("db", 30.0), Acquire("backup", 3600.0)]


async def state_after(folder: Path, commands: Sequence[object] = ()) -> str:
    """Replay the log in `folder`, execute `commands`, and return the state as text."""
    locks = Locks()
    async with casty.embedded(folder / "log", lambda system: system.set_apply_callback(locks.apply)) as system:
        for command in commands:
            await system.execute(command)
    return ascii(locks.expiries)


def test_the_released_log_gives_the_same_state(tmp_path: Path) -> None:
    shutil.unpack_archive(RECORDING, tmp_path)
    assert asyncio.run(state_after(tmp_path)) == (tmp_path / "state.txt").read_text()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        state = asyncio.run(state_after(Path(folder), COMMANDS))
        Path(folder, "state.txt").write_text(state)
        shutil.make_archive(str(RECORDING.with_suffix("")), "zip", folder)
'''
"""The guide's replay test, adapted to `locks.py`, whose state depends on the commands' times."""


def import_locks(monkeypatch: pytest.MonkeyPatch, source: str = LOCKS) -> Any:
    module = ModuleType("locks")
    monkeypatch.setitem(sys.modules, "locks", module)
    exec(compile(source, "<docs>", "exec", dont_inherit=True), vars(module))
    return module


@pytest.fixture
def locks(monkeypatch: pytest.MonkeyPatch) -> Any:
    return import_locks(monkeypatch)


@pytest.mark.processes
async def test_one_of_three_processes_gets_the_lock(tmp_path: Path) -> None:
    (tmp_path / "locks.py").write_text(LOCKS)
    (tmp_path / "member.py").write_text(re.sub(r"\b800\d\b", lambda _: str(free_port()), MEMBER))
    commands = [command.split() for command in re.findall(r"`(python member\.py \w+)`", GUIDE)]
    async with AsyncExitStack() as stack:
        members = [await stack.enter_async_context(running(command, tmp_path)) for command in commands]
        lines = [
            (await member.wait_for_line(r"^n\d (has the lock|must wait|failed.*)"))[1] for member in members
        ]
    assert sorted(lines) == ["has the lock", "must wait", "must wait"]


async def test_a_retry_with_a_key_gets_the_first_result_after_a_failover(cluster: Cluster, locks: Any) -> None:
    """[ACTOR-141]"""
    node = await cluster.start(3, lambda system: system.set_apply_callback(locks.Locks().apply, clients=True))
    acquire = locks.Acquire("db", 60.0)
    expiry = await node.execute(acquire, idempotency_key="ann")
    await cluster.kill(await cluster.leader())
    async with cluster.connect() as client:
        assert await client.execute(acquire, idempotency_key="ann") == expiry
        with pytest.raises(locks.LockHeldError):
            await client.execute(acquire, idempotency_key="bob")
        with pytest.raises(IdempotencyKeyReusedError):
            await client.execute(locks.Acquire("mail", 60.0), idempotency_key="ann")
        await asyncio.sleep(61)
        assert await client.execute(acquire) > expiry + 60


async def test_the_capacity_for_keys_is_as_stated(
    cluster: Cluster, locks: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guide's own command, with a UUID as its key, is within the 125 bytes that the figures assume."""
    size = 320 + 125
    keys = sessions.KEY_BYTES_MAX / size
    assert (round(keys, -5), round(keys / 86_400), round(keys / 3600, -1)) == (600_000, 7, 170)
    monkeypatch.setattr(sessions, "KEY_BYTES_MAX", 20 * size)
    node = await cluster.start(1, lambda system: system.set_apply_callback(locks.Locks().apply, clients=True))

    async def acquire(numbers: range) -> None:
        for number in numbers:
            await node.execute(locks.Acquire(f"lock {number}", 60.0), idempotency_key=str(uuid4()))

    await acquire(range(20))
    with pytest.raises(casty.StoreFullError):
        await acquire(range(20, 25))


async def test_a_copy_follows_the_state_and_recovers_from_an_expired_cursor(
    cluster: Cluster, locks: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-142] The members keep only two commands, so a burst leaves the reader behind."""
    monkeypatch.setattr(recent_commands, "BYTES_MAX", 600)
    names = namespace(FOLLOW)
    readable = names["ReadableLocks"]
    node = await cluster.start(3, lambda system: system.set_apply_callback(readable().handle, clients=True))
    expected: dict[str, float] = {}

    async def acquire(name: str) -> None:
        expected[name] = await node.execute(locks.Acquire(name, 60.0))

    await acquire("before")
    copy = readable()
    async with cluster.connect() as client, asyncio.TaskGroup() as tasks:
        reader = tasks.create_task(names["keep_copy"](client, copy))
        await until(lambda: copy.expiries == expected)
        first_state = copy.expiries
        await acquire("followed")
        await until(lambda: copy.expiries == expected)
        assert copy.expiries is first_state
        await asyncio.gather(*(acquire(f"burst {number}") for number in range(20)))
        await until(lambda: copy.expiries == expected)
        assert copy.expiries is not first_state
        reader.cancel()


async def test_a_new_rule_begins_once_every_member_has_its_version(cluster: Cluster, locks: Any) -> None:
    """[ACTOR-143] Each restart replays the long locks. After the rule has begun, a rollback halts."""
    new = namespace(VERSION)["setup"]

    def old(system: DistributedActorSystem) -> None:
        system.set_apply_callback(locks.Locks().apply)

    async def lock_for_an_hour(name: str) -> None:
        await cluster.run_on("n1", lambda system: system.execute(locks.Acquire(name, 3600.0)))

    await cluster.start(3, old)
    for member in ("n1", "n2", "n3"):
        await lock_for_an_hour(member)
        await cluster.restart(member, new)
    with pytest.raises(ApplicationError, match="at most a minute"):
        await lock_for_an_hour("db")
    with pytest.raises(StorageError, match="version"):
        await cluster.restart("n3", old)
    await cluster.restart("n3", new)


@pytest.mark.processes
def test_the_replay_test_fails_only_after_a_harmful_edit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "locks.py").write_text(LOCKS)
    (tmp_path / "test_replay.py").write_text(REPLAY)
    run(output_of("python test_replay.py", tmp_path))

    def replay_with(seconds: str, folder: str) -> None:
        assert LOCKS.count("command.seconds") == 1
        import_locks(monkeypatch, LOCKS.replace("command.seconds", seconds))
        names = namespace(REPLAY, __file__=str(tmp_path / "test_replay.py"))
        names["test_the_released_log_gives_the_same_state"](tmp_path / folder)

    replay_with("(min(command.seconds, 60) if at.version >= 1 else command.seconds)", "version")
    with pytest.raises(StorageError, match="AttributeError"):
        replay_with("command.minutes", "attribute")
    with pytest.raises(AssertionError):
        replay_with("min(command.seconds, 60)", "no version")
