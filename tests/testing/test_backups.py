"""`check_backup` reads a backup as the next application version would, which may retire an actor type."""

import asyncio
import tracemalloc
from argparse import Namespace
from dataclasses import make_dataclass
from pathlib import Path
from typing import Any

import pytest

from casty import (
    ActorFailedError,
    ApplicationError,
    DistributedActorSystem,
    Done,
    Job,
    JobContext,
    ReplicatedActor,
    ReplicatedContext,
    Table,
)
from casty.cli.admin.backup import back_up
from casty.cli.admin.verify import verify
from casty.replicated.upgrades.scan import EXAMPLES_MAX
from casty.testing import Cluster, check_backup, expect_failure, run
from casty.testing.cluster import Setup
from tests.replicated.inside import store_of


class Fair(ReplicatedActor[Any]):
    """An actor whose state the first application version cannot read, so its messages wait."""

    def __init__(self) -> None:
        self.stands = 0

    async def receive(self, msg: Any, ctx: ReplicatedContext[Any]) -> None:
        assert msg == "begin"


def keep_notes(system: DistributedActorSystem) -> None:
    """Install an apply callback that has snapshot state."""
    system.set_apply_callback(lambda note: None)
    system.set_snapshot_callbacks(lambda: b"notes", lambda data: None)


def version(attributes: str = "free holds me", rows: str = "who", notes: str = "text", **more: Any) -> Setup:
    """Return the setup function of an application version with these attributes and fields.

    Only the version created with `is_first=True` may process messages.
    """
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

    def init(self: Any) -> None:
        for name in attributes.split():
            setattr(self, name, Table[int, Any]() if "holds" in name else 0)

    event = type("Event", (ReplicatedActor,), {"__init__": init, "receive": receive, **more})

    def setup(system: DistributedActorSystem) -> None:
        system.register_type(row)
        system.register_type(note)
        system.replicate("event", event)
        keep_notes(system)
        system.replicate("fair", event if more.get("is_first") else Fair)

    return setup


def make_backup(file: Path) -> Path:
    """Write a backup of five event actors, each with a timer, dead letter, idempotency key and
    queued message.
    """

    async def main() -> None:
        cluster, versions = Cluster(), [version(is_first=True), version()]
        system = await cluster.start(1, lambda member: versions.pop()(member), accept_unreadable=True)
        await system.ref("fair/1").ask("begin")
        await cluster.restart("n1")
        assert await cluster.run_on("n1", lambda member: member.append_command("note"))
        for number in range(5):
            await system.ref(f"event/{number}").ask("begin", idempotency_key="once")
        await asyncio.sleep(1)
        assert await back_up(system, Namespace(file=str(file))) == 0

    with expect_failure(ValueError, match="dead"):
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
        version("free me", rows="name"),  # The table is kept, but never read.
        version("left holds me", migrate=renaming("free", "left")),
    ],
)
def test_check_backup_passes_and_returns_counts_for_a_compatible_application(
    backup: Path, setup: Setup
) -> None:
    assert check_backup(backup, setup) == {"actors": 6, "jobs": 0} | dict.fromkeys(
        ("timers", "waiting messages", "dead letters", "idempotency keys"), 5
    )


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
            "event/0 cannot be read: attribute 'more'",
        ),
        (version(notes="words"), ["dead letters", "timers", "waiting messages"], "has no field 'text'"),
    ],
)
def test_check_backup_reports_how_many_records_are_unreadable(
    backup: Path, setup: Setup, failed: list[str], why: str
) -> None:
    with pytest.raises(AssertionError, match=why) as raised:
        check_backup(backup, setup)
    _, *lines = str(raised.value).splitlines()
    counts = [line.partition(": ")[2] for line in lines[:: EXAMPLES_MAX + 1]]
    assert counts == [f"5 of 5 {kind} cannot be read" for kind in failed]


def test_check_backup_requires_each_stored_actor_type_to_be_declared_or_retired(backup: Path) -> None:
    async def retire(system: DistributedActorSystem) -> None:
        system.retire("event")
        system.retire("fair")
        keep_notes(system)

    with pytest.raises(
        AssertionError, match=r"the apply callback has a stored state.*\n'event' has stored actors \(5\)"
    ):
        check_backup(backup, lambda system: None)
    assert not any(check_backup(backup, retire).values())


def shop(fields: str = "cents", *, is_job: bool = True, takes_done: bool = True) -> tuple[Setup, Any]:
    """Return the setup function of a shop whose orders enqueue each message as a job, and the job class."""
    charge: Any = make_dataclass("Charge", fields.split(), bases=(Job,) * is_job)
    messages: Any = charge | Done[charge] if takes_done else charge

    class Order(ReplicatedActor[messages]):
        async def receive(self, msg: Any, ctx: ReplicatedContext[Any]) -> None:
            ctx.enqueue(msg)

    def setup(system: DistributedActorSystem) -> None:
        system.register_type(charge, "Charge")
        system.replicate("order", Order, changes=True)

    return setup, charge


async def start_shop(cluster: Cluster, versions: list[Setup]) -> DistributedActorSystem:
    """Start a shop with one dead-lettered job and two retrying jobs. Each restart uses the next of
    `versions`.
    """

    async def refuse(job: Any, ctx: JobContext) -> None:
        raise OSError if job.cents else ApplicationError

    setup, charge = shop()
    versions.insert(0, setup)
    system = await cluster.start(1, lambda member: versions.pop(0)(member))
    system.register_type(charge, "Charge")
    system.worker(charge, refuse)
    for cents in range(3):
        await system.ref(f"order/{cents}").ask(charge(cents), idempotency_key="once")
    await asyncio.sleep(1)
    return system


@pytest.fixture(scope="module")
def backup_of_jobs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    async def main() -> None:
        assert await back_up(await start_shop(Cluster(), []), Namespace(file=str(file))) == 0

    file = tmp_path_factory.mktemp("backup") / "file"
    with expect_failure(ActorFailedError):
        run(main)
    return file


@pytest.mark.extended
def test_backup_checks_count_jobs_and_idempotency_keys(
    backup_of_jobs: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    counts = check_backup(backup_of_jobs, shop()[0])
    assert (counts["jobs"], counts["idempotency keys"]) == (3, 3)
    assert verify(backup_of_jobs) == 0
    assert capsys.readouterr().out.splitlines()[-5:-1] == [
        "replicated actors 'order': 3, with a change feed",
        "unfinished jobs 'Charge': 2",
        "outbox: 0 waiting messages, 1 dead letter, 0 timers",
        "idempotency keys: 3",
    ]


@pytest.mark.parametrize(
    ("setup", "why"),
    [
        (shop("amount")[0], "(?s)has no field 'cents'.*'order': 3 of 3 idempotency keys cannot be read"),
        (shop(is_job=False)[0], "order/1: Charge is not a Job"),
        (shop(takes_done=False)[0], r"Order does not accept Done\[Charge\]"),
        (lambda system: system.retire("order"), "order/1: .*Charge"),  # Its jobs still run.
    ],
    ids=["field", "base", "result", "class"],
)
def test_check_backup_reports_jobs_that_the_application_cannot_read(
    backup_of_jobs: Path, setup: Setup, why: str
) -> None:
    with pytest.raises(AssertionError, match=why) as raised:
        check_backup(backup_of_jobs, setup)
    assert "'Charge': 3 of 3 jobs cannot be read" in str(raised.value)


@pytest.mark.usefixtures("failing_actors")
async def test_retiring_an_actor_type_deletes_its_records_but_keeps_its_jobs(cluster: Cluster) -> None:
    await start_shop(cluster, [lambda system: system.retire("order")])
    data = store_of(cluster.systems["n1"]).data
    assert {key[:1] for key, _ in data.items(b"", b"\xff") if key[1:].startswith(b"order")} == set(
        map(str.encode, "acfjly")
    )
    await cluster.restart("n1")
    await asyncio.sleep(5)
    data = store_of(cluster.systems["n1"]).data
    assert [key for key, _ in data.items(b"", b"\xff") if key[1:].startswith(b"order")] == []
    assert data.count(b"a$jobs/Charge") == 1


async def test_idempotency_key_reused_after_retirement_gets_its_full_lifetime(cluster: Cluster) -> None:
    """A key that is reused after its actor type was retired does not expire with the earlier use."""

    class Tickets(ReplicatedActor[str]):
        def __init__(self) -> None:
            self.sold = 0

        async def receive(self, msg: str, ctx: ReplicatedContext[str]) -> None:
            self.sold += 1
            ctx.reply(self.sold)

    def declare(system: DistributedActorSystem) -> None:
        system.replicate("tickets", Tickets)

    versions: list[Setup] = [declare, lambda system: system.retire("tickets"), declare]
    tickets = (await cluster.start(1, lambda member: versions.pop()(member))).ref("tickets", Tickets)
    await tickets.ask("buy", idempotency_key="once")
    await cluster.restart("n1")
    await asyncio.sleep(5)
    await cluster.restart("n1")
    for _ in range(2):
        await cluster.advance(hours=13)
        assert await tickets.ask("buy", idempotency_key="once") == 1


def test_a_damaged_file_is_not_a_backup(backup: Path, tmp_path: Path) -> None:
    (tmp_path / "cut").write_bytes(backup.read_bytes()[:-1])
    with pytest.raises(OSError, match="damaged"):
        check_backup(tmp_path / "cut", version())


class Archive(ReplicatedActor[int]):
    def __init__(self) -> None:
        self.content = b""

    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        self.content = bytes(msg)


@pytest.mark.extended
def test_checking_a_backup_does_not_load_the_whole_file_into_memory(tmp_path: Path) -> None:
    """ACTOR-104."""
    file = tmp_path / "backup"

    def setup(system: DistributedActorSystem) -> None:
        system.replicate("archive", Archive)

    async def main() -> None:
        system = await Cluster().start(1, setup)
        for number in range(200):
            await system.ref(f"archive/{number}").ask(200_000)
        assert await back_up(system, Namespace(file=str(file))) == 0

    run(main)
    tracemalloc.start()
    try:
        assert verify(file) == 0
        assert check_backup(file, setup)["actors"] == 200
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < file.stat().st_size / 2
