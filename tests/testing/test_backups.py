"""`check_backup` reads a backup as the next version would."""

from __future__ import annotations

import asyncio
from argparse import Namespace
from dataclasses import make_dataclass
from pathlib import Path
from typing import Any

import pytest

from casty import Actor, Context, DistributedActorSystem, ReplicatedActor, ReplicatedContext, Table
from casty.cli.admin.backup import back_up
from casty.testing import Cluster, check_backup, run
from casty.testing.backups import EXAMPLES_MAX
from casty.testing.cluster import Setup


class Idle(Actor[object]):
    async def receive(self, msg: object, ctx: Context[object]) -> None:
        pytest.exit("a message was delivered")


def keep_notes(system: DistributedActorSystem) -> None:
    """An apply callback with a state."""
    system.set_apply_callback(lambda note: None)
    system.set_snapshot_callbacks(lambda: b"notes", lambda data: None)


def version(attributes: str = "free holds me", rows: str = "who", notes: str = "text", **more: Any) -> Setup:
    """A program with these attributes and fields. Only the first version, which has `is_first`, may run."""
    row, note = make_dataclass("Row", rows.split()), make_dataclass("Note", notes.split())

    async def receive(self: Any, msg: Any, ctx: ReplicatedContext[Any]) -> None:
        if not more.get("is_first"):
            pytest.exit("receive has run")
        if msg != "begin":
            raise ValueError(msg)
        self.holds[1], self.holds[2], self.me = None, row("ann"), ctx.self_ref
        ctx.send_after(3600, note("later"))
        await ctx.self_ref.send(note("dead"))
        await ctx.ref("fair/1").send(note("waits"))
        await ctx.ref("payments").send(note("ordinary"))

    def init(self: Any) -> None:
        for name in attributes.split():
            setattr(self, name, Table[int, Any]() if "holds" in name else 0)

    event = type("Event", (ReplicatedActor,), {"__init__": init, "receive": receive, **more})

    def setup(system: DistributedActorSystem) -> None:
        system.register_type(row)
        system.register_type(note)
        system.replicate("event", event)
        keep_notes(system)
        if not more.get("is_first"):
            system.replicate("fair", event)

    return setup


def make_backup(file: Path) -> Path:
    """Five events. Each has a timer, a dead letter, and messages for a later class and an ordinary actor."""

    async def main() -> None:
        cluster = Cluster()
        system = await cluster.start(1, version(is_first=True))
        assert await cluster.run_on("n1", lambda member: member.append_command("note"))
        for number in range(5):
            await (await system.lookup(f"event/{number}")).ask("begin")
        await asyncio.sleep(1)
        assert await back_up(system, Namespace(file=str(file))) == 0

    run(main)
    return file


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_backup(tmp_path_factory.mktemp("backup") / "file")


def renaming(old: str, new: str) -> Any:
    def migrate(stored: dict[str, Any]) -> dict[str, Any]:
        return {new if name == old else name: value for name, value in stored.items()}

    return staticmethod(migrate)


def unsavable(stored: dict[str, Any]) -> dict[str, Any]:
    return stored | {"more": object()}


@pytest.mark.parametrize(
    "setup",
    [
        version(),
        version("free holds me more"),
        version("free me", rows="name"),  # the table is kept, but never read
        version("left holds me", migrate=renaming("free", "left")),
    ],
)
def test_a_version_that_reads_everything_passes(backup: Path, setup: Setup) -> None:
    assert check_backup(backup, setup) == {"actors": 5, "timers": 5, "waiting messages": 5, "dead letters": 5}


@pytest.mark.parametrize(
    ("setup", "failed", "why"),
    [
        (version("left holds me"), ["actors"], "looks like a rename"),
        (version(rows="name"), ["actors"], "a row of event/0"),
        (
            version("free holds2 me", "name", migrate=renaming("holds", "holds2")),
            ["actors"],
            "a row of event/0",
        ),
        (
            version("free holds me more", migrate=staticmethod(unsavable)),
            ["actors"],
            "event/0: attribute 'more'",
        ),
        (version(notes="words"), ["dead letters", "timers", "waiting messages"], "has no field 'text'"),
    ],
)
def test_the_summary_counts_what_cannot_be_read(
    backup: Path, setup: Setup, failed: list[str], why: str
) -> None:
    with pytest.raises(AssertionError, match=why) as raised:
        check_backup(backup, setup)
    _, *lines = str(raised.value).splitlines()
    counts = [line.partition(": ")[2] for line in lines[:: EXAMPLES_MAX + 1]]
    assert counts == [f"5 of 5 {kind} cannot be read" for kind in failed]


def test_each_stored_name_must_be_declared_or_retired(backup: Path) -> None:
    async def retire(system: DistributedActorSystem) -> None:
        await system.spawn(Idle, name="payments")
        system.retire("event")
        keep_notes(system)

    with pytest.raises(
        AssertionError, match=r"the apply callback has a stored state.*\n'event' has stored actors \(5\)"
    ):
        check_backup(backup, lambda system: None)
    assert not any(check_backup(backup, retire).values())


def test_a_damaged_file_is_no_backup(backup: Path, tmp_path: Path) -> None:
    (tmp_path / "cut").write_bytes(backup.read_bytes()[:-1])
    with pytest.raises(OSError, match="damaged"):
        check_backup(tmp_path / "cut", version())
