"""The progress that job handlers report."""

import asyncio
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

import pytest

from casty import (
    ApplicationError,
    DistributedActorSystem,
    JobContext,
    JobHandle,
    MessageTooLargeError,
    Query,
    QueryFailed,
    ReplicatedActor,
    ReplicatedContext,
    Retry,
    SerializationError,
)
from casty.replicated.protocol.handles import StoredJob
from casty.replicated.store.keys import job_key
from casty.testing import Cluster
from tests.replicated.inside import stored
from tests.replicated.jobs.tasks import (
    Board,
    Failure,
    GetStep,
    Outcomes,
    Start,
    Step,
    Task,
    queue_in,
    start,
)


async def test_observers_follow_progress_without_changing_the_actor(cluster: Cluster) -> None:
    """[ACTOR-103]."""

    async def run(job: Task, ctx: JobContext) -> None:
        for number in range(3):
            ctx.report_progress(Step(number))
            await asyncio.sleep(1)

    system, board = await start(cluster, "a")
    record = stored(cluster.systems["n1"], b"aboard")
    async with aclosing(board.observe(GetStep("a"))) as steps, asyncio.timeout(5):
        assert await anext(steps) is None
        system.worker(Task, run)
        assert [await anext(steps) for _ in range(3)] == [Step(0), Step(1), Step(2)]
        assert stored(cluster.systems["n1"], b"aboard") == record
        assert await anext(steps) is None


async def test_retries_and_the_outcome_see_the_last_progress(cluster: Cluster) -> None:
    """[ACTOR-103] The handler runs in a thread."""

    def run(job: Task, ctx: JobContext) -> None:
        assert ctx.last_progress(str) is None
        step = ctx.last_progress(Step) or Step(0)
        ctx.report_progress(Step(step.number + 1))
        if ctx.attempt < 3:
            raise Retry(after=0)
        raise ApplicationError("no")

    system, board = await start(cluster, "a")
    system.worker(Task, run)
    await asyncio.sleep(1)
    assert await board.ask(Outcomes()) == {"a": Failure("no", may_have_acted=False, step=Step(3))}
    assert stored(cluster.systems["n1"], b"h") == {}


async def test_invalid_progress_raises_in_the_handler(cluster: Cluster) -> None:
    """[ACTOR-103] The previous progress value is kept."""

    async def run(job: Task, ctx: JobContext) -> float | None:
        ctx.report_progress(1)
        with pytest.raises(SerializationError, match="progress value cannot be sent"):
            ctx.report_progress(object())
        with pytest.raises(MessageTooLargeError, match="the limit is 65,536"):
            ctx.report_progress(bytes(1 << 16))
        return ctx.last_progress(float)

    system, board = await start(cluster, "a")
    system.worker(Task, run)
    await asyncio.sleep(1)
    assert await board.ask(Outcomes()) == {"a": 1}


@pytest.mark.parametrize("style", ["async", "thread", "task group"])
@pytest.mark.parametrize(
    ("value", "text"),
    [(bytes(1 << 16), "the limit is 65,536"), (object(), "progress value cannot be sent")],
    ids=["too large", "not serializable"],
)
async def test_an_uncaught_progress_error_fails_the_job_at_once(
    cluster: Cluster, style: str, value: object, text: str
) -> None:
    """[ACTOR-103] The actor still gets the last valid value."""

    def report(job: Task, ctx: JobContext) -> None:
        ctx.report_progress(Step(ctx.attempt))
        ctx.report_progress(value)

    async def report_in_task(job: Task, ctx: JobContext) -> None:
        report(job, ctx)

    async def report_in_group(job: Task, ctx: JobContext) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(report_in_task(job, ctx))

    handlers: dict[str, Any] = {"async": report_in_task, "thread": report, "task group": report_in_group}
    system, board = await start(cluster, "a")
    system.worker(Task, handlers[style])
    await asyncio.sleep(0.4)
    failure = (await board.ask(Outcomes()))["a"]
    assert text in failure.text
    assert failure.may_have_acted
    assert failure.step == Step(1)


async def test_size_error_not_raised_by_report_progress_is_retried(cluster: Cluster) -> None:
    """[ACTOR-80], [ACTOR-103] A handler's own `MessageTooLargeError` causes a retry, even after it caught an
    identical one from `report_progress`.
    """

    async def run(job: Task, ctx: JobContext) -> int:
        with pytest.raises(MessageTooLargeError) as caught:
            ctx.report_progress(bytes(1 << 16))
        if ctx.attempt == 1:
            raise MessageTooLargeError(*caught.value.args)
        return ctx.attempt

    system, board = await start(cluster, "a")
    system.worker(Task, run)
    await asyncio.sleep(2)
    assert await board.ask(Outcomes()) == {"a": 2}


@pytest.mark.extended
async def test_a_full_store_refuses_progress_but_not_heartbeats(cluster: Cluster) -> None:
    """[ACTOR-102], [ACTOR-103] Progress may not use the reserve that lets queues drain."""

    async def run(job: Task, ctx: JobContext) -> int:
        await asyncio.sleep(int(job.name))
        ctx.report_progress(bytes(50_000))
        await asyncio.sleep(25)
        return ctx.attempt

    system, board = await start(cluster, "1 2 3 4 5", max_store_size=200_000, snapshot_every=None)
    system.worker(Task, run)
    await asyncio.sleep(24)
    assert len(stored(cluster.systems["n1"], b"h")) == 4
    await asyncio.sleep(7)
    assert await board.ask(Outcomes()) == dict.fromkeys("12345", 1)


async def test_a_change_feed_cannot_read_progress(cluster: Cluster) -> None:
    """[ACTOR-103]."""
    system, _ = await start(cluster, "a")
    async with aclosing(system.changes("board", GetStep("a"))) as changes:
        change = await anext(changes)
    assert isinstance(change, QueryFailed)
    assert "cannot read a job's progress" in str(change.error)


@dataclass(frozen=True)
class GetStepOf(Query[Step | None]):
    handle: JobHandle


class Viewer(ReplicatedActor[GetStepOf]):
    """An actor that replies with the progress of any handle that a client sends."""

    async def receive(self, msg: GetStepOf, ctx: ReplicatedContext[GetStepOf]) -> None:
        ctx.reply(msg.handle.progress(Step))


async def test_a_forged_handle_cannot_read_the_progress_of_another_actors_job(cluster: Cluster) -> None:
    """[ACTOR-103] The handle combines the viewer's address with the revision of the board's job."""

    async def run(job: Task, ctx: JobContext) -> None:
        ctx.report_progress(Step(1))
        await asyncio.sleep(10)

    def setup(system: DistributedActorSystem) -> None:
        system.replicate("board", Board)
        system.replicate("viewer", Viewer)

    system = await cluster.start(1, setup)
    board = system.ref("board", Board)
    await board.ask(Start("a"))
    system.worker(Task, run)
    await asyncio.sleep(2)
    assert await board.ask(GetStep("a")) == Step(1)

    [job] = queue_in(cluster).jobs()
    forged = StoredJob("forged", job_key("viewer", job.revision))
    assert await system.ref("viewer", Viewer).ask(GetStepOf(forged)) is None


def test_manually_constructed_job_context_remembers_its_progress() -> None:
    ctx = JobContext("id", 1, "board")
    ctx.report_progress([1])
    assert ctx.last_progress(list[int]) == [1]
