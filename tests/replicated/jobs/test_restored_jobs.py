"""Jobs after the restore of a backup."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from casty import (
    ActorNotFoundError,
    DistributedActorSystem,
    Done,
    Failed,
    Job,
    JobHandle,
    ReplicatedActor,
    ReplicatedContext,
)
from casty.base import platform
from casty.cli.admin.restore import log_of_restore
from casty.cli.admin.status import fetch_report, format_report
from casty.raft.types import NodeId, Snapshot
from casty.raft_host.disk.restore import begin_new_cluster
from casty.storage.files import FileStorage
from tests.cluster.actors import Echo

DATA = Path("/data")


@dataclass(frozen=True)
class Pay(Job[None]):
    cause: str


class Invoice(ReplicatedActor[str | Done[Pay]]):
    async def receive(self, msg: str | Done[Pay], ctx: ReplicatedContext[str | Done[Pay]]) -> None:
        match msg:
            case "create":
                ctx.send_after(10, "timer")
            case "send":
                await ctx.ref("invoice/2").send("sent message")
            case "timer":
                ctx.enqueue(Pay("timer"))
                await ctx.ref("invoice/2").send("sent message")
            case Done(Pay("timer")):
                ctx.enqueue(Pay("job"))
            case str():
                ctx.enqueue(Pay(msg))
            case Done():
                pass


class Booking(ReplicatedActor[str | Failed[Pay]]):
    def __init__(self) -> None:
        self.payment: JobHandle | None = None
        self.may_have_acted: bool | None = None

    async def receive(self, msg: str | Failed[Pay], ctx: ReplicatedContext[str | Failed[Pay]]) -> None:
        if isinstance(msg, Failed):
            self.may_have_acted = msg.may_have_acted
        elif self.payment is None:
            self.payment = ctx.enqueue(Pay("booking"))
        else:
            self.payment.cancel()
        ctx.reply(self.may_have_acted)


@asynccontextmanager
async def running() -> AsyncGenerator[DistributedActorSystem]:
    system = DistributedActorSystem("127.0.0.1", 0, node_id="n1", expected_cluster_size=1, persistence_dir=DATA)
    system.replicate("invoice", Invoice)
    system.replicate("booking", Booking)
    async with system:
        await system.wait_ready()
        yield system


def back_up() -> tuple[Snapshot, bytes]:
    with closing(FileStorage.open(DATA, None)) as storage:
        snapshot = storage.load().snapshot
        assert snapshot is not None
        return snapshot, storage.read_chunk(snapshot, 0, snapshot.size)


def restore(snapshot: Snapshot, data: bytes, *, resume: bool = False) -> None:
    """Empty the data directory and restore a backup into it, as `casty restore` does."""
    disk = platform.current().disk
    assert disk is not None, "virtual time has a disk in memory"
    for name in disk.names(DATA):
        disk.unlink(DATA / name)
    _, log = log_of_restore(snapshot, lambda offset, size: data[offset : offset + size], resume=resume)
    begin_new_cluster(DATA, NodeId("n1"), snapshot.last_included_term, snapshot, [data], [log] if log else ())


async def pause(system: DistributedActorSystem, name: str) -> None:
    await system.ref("$replicas", node="n1").ask({"op": "pause", "name": name})


async def ids_by_cause() -> dict[str, str]:
    ids: dict[str, str] = {}
    async with running() as system:
        system.worker(Pay, lambda job, ctx: ids.update({job.cause: ctx.id}))
        await system.resume_actors()
        await system.ref("invoice/1", Invoice).ask("key", idempotency_key="a")
        await system.ref("invoice/1", Invoice).ask("no key")
        await asyncio.sleep(20)
    return ids


@pytest.mark.extended
async def test_replayed_cause_gives_its_job_the_same_id_after_a_restore(virtual_time: None) -> None:
    """[ACTOR-82], JOB-2: Stable ids keep a provider from charging twice.

    Only a message without a key counts as a new cause.
    """
    async with running() as system:
        await system.ref("invoice/1", Invoice).ask("create")
        assert await system.create_snapshot()
    backup = await asyncio.to_thread(back_up)
    first = await ids_by_cause()
    await asyncio.to_thread(restore, *backup)
    second = await ids_by_cause()
    assert len(set(first.values())) == 5
    repeated = {cause for cause in first if first[cause] == second[cause]}
    assert repeated == {"timer", "sent message", "job", "key"}


@pytest.mark.extended
async def test_a_restored_cluster_starts_paused(virtual_time: None, caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-90], REPAIR-3: This holds even for a backup of a restored cluster that has appended nothing
    itself.
    """
    async with running() as system:
        for message in ("create", "open"):
            await system.ref("invoice/1", Invoice).ask(message)
        assert await system.create_snapshot()
    await asyncio.sleep(60)
    for _ in range(2):
        await asyncio.to_thread(restore, *await asyncio.to_thread(back_up))
        async with running() as system:
            assert await system.create_snapshot()
    causes: list[str] = []
    async with running() as system:
        system.worker(Pay, lambda job, ctx: causes.append(job.cause))
        await asyncio.sleep(120)
        assert not causes
        for text in (format_report(await fetch_report(system), ""), caplog.text):
            assert "paused, because the cluster was restored from a backup" in text
            assert "casty actors resume" in text
        await system.resume_actors()
        await asyncio.sleep(1)
    assert sorted(causes) == ["job", "open", "sent message", "timer"]


@pytest.mark.extended
async def test_a_restored_cluster_runs_no_singleton_until_it_is_resumed(virtual_time, caplog):
    """[ACTOR-53], [ACTOR-90]: An operator's pause, in contrast, does not hold a singleton back."""
    async with running() as system:
        await system.singleton("cleanup", lambda lease: Echo()).ask("before the backup")
        assert await system.create_snapshot()
    await asyncio.to_thread(restore, *await asyncio.to_thread(back_up))
    async with running() as system:
        cleanup = system.singleton("cleanup", lambda lease: Echo())
        with pytest.raises(ActorNotFoundError):
            await cleanup.ask("too early", timeout=60)
        assert "singleton cleanup does not start on node n1, because the cluster was restored" in caplog.text
        await system.resume_actors()
        assert await cleanup.ask("resumed", timeout=1) == "resumed"
        await pause(system, "")
        assert await system.singleton("other", lambda lease: Echo()).ask("paused") == "paused"


@pytest.mark.extended
@pytest.mark.parametrize("resumes", [[True], [False, True], [True, True], [True, False]], ids=str)
async def test_the_last_restore_decides_whether_anything_is_paused(
    resumes: list[bool], virtual_time: None
) -> None:
    """[ACTOR-90], REPAIR-3: The first backup contains an operator's pause, and a job that a worker skipped."""
    causes: list[str] = []
    async with running() as system:
        await pause(system, "invoice")
        for message in ("create", "open"):
            await system.ref("invoice/1", Invoice).ask(message)
        system.worker(Pay, lambda job, ctx: causes.append(job.cause))
        await asyncio.sleep(1)
        assert await system.create_snapshot()
    for resume in resumes:
        await asyncio.to_thread(restore, *await asyncio.to_thread(back_up), resume=resume)
        async with running() as system:
            assert await system.create_snapshot()
    async with running() as system:
        system.worker(Pay, lambda job, ctx: causes.append(job.cause))
        await asyncio.sleep(20)
        paused = (await fetch_report(system)).paused
    assert paused == ({} if resumes[-1] else {"": "restore"})
    assert sorted(causes) == (["job", "open", "sent message", "timer"] if resumes[-1] else [])


@pytest.mark.extended
@pytest.mark.parametrize("name", [None, "invoice"])
@pytest.mark.parametrize(
    ("message", "waiting"), [("create", "timers"), ("send", "sent messages"), ("open", "jobs")]
)
@pytest.mark.slow_except("create-*-None", "send-*-invoice", "open-*-None")
async def test_the_warning_is_repeated_only_while_paused_work_is_waiting(
    name: str | None, message: str, waiting: str, virtual_time: None, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-90]"""

    async def warnings_in_two_minutes() -> list[str]:
        caplog.clear()
        await asyncio.sleep(125)
        return [text for text in caplog.messages if "resume_actors(" in text]

    async with running() as system:
        await pause(system, name or "")
        assert not await warnings_in_two_minutes()
        await system.ref("invoice/1", Invoice).ask(message)
        warnings = await warnings_in_two_minutes()
        assert len(warnings) == 2
        assert all(f"(waiting now: {waiting})" in text for text in warnings)
        await system.resume_actors("booking")
        assert "are still paused" in caplog.text
        await system.resume_actors(name)
        assert not await warnings_in_two_minutes()


@pytest.mark.extended
async def test_job_cancelled_after_a_restore_reports_may_have_acted(virtual_time: None) -> None:
    """[ACTOR-81], JOB-5: The restore loses the record of any attempts made after the backup."""
    async with running() as system:
        await system.ref("booking", Booking).ask("pay")
        assert await system.create_snapshot()
    backup = await asyncio.to_thread(back_up)
    for expected in (False, True):
        async with running() as system:
            await system.resume_actors()
            await system.ref("booking", Booking).ask("cancel")
            assert await system.ref("booking", Booking).ask("look") is expected
        await asyncio.to_thread(restore, *backup)
