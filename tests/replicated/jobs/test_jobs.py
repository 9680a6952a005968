"""Jobs and their workers."""

import asyncio
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import aclosing, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from http import HTTPStatus
from itertools import pairwise
from re import RegexFlag
from typing import Any, ClassVar, cast
from uuid import UUID

import pytest

from casty import (
    Actor,
    ActorFailedError,
    ApplicationError,
    DiskFullError,
    DistributedActorSystem,
    Done,
    Failed,
    Job,
    JobContext,
    JobHandle,
    NotPermittedError,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Table,
)
from casty.base import platform
from casty.replicated.jobs.queue import JobQueue
from casty.testing import Cluster, expect_failure
from tests.compatibility.shop import cli
from tests.replicated.inside import calls_of, cut, followers, hold_commits, now, stored, until
from tests.support import logged

pytestmark = pytest.mark.extended


@dataclass(frozen=True)
class Pay(Job[int]):
    cents: int
    timeout: ClassVar[float] = 10


@dataclass(frozen=True)
class Once(Job[Any]):
    how: str = ""
    timeout: ClassVar[float] = 10
    max_attempts: ClassVar[int | None] = 1


@dataclass(frozen=True)
class Mail(Job[None]):
    """A job whose result the actor does not accept."""

    to: str


class DeclinedError(ApplicationError):
    pass


@dataclass(frozen=True)
class Ends(Query[list[tuple[str, Any]]]):
    pass


@dataclass(frozen=True)
class Open(Query[int]):
    pass


@dataclass(frozen=True)
class Begin:
    jobs: list[Pay | Once | Mail]
    then: str = ""


type Message = Begin | str | Ends | Open | Done[Pay | Once] | Failed[Pay | Once]


class Owner(ReplicatedActor[Message]):
    def __init__(self) -> None:
        self.handles = Table[str, JobHandle]()
        self.ends = Table[int, tuple[str, Any]]()

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case Begin(jobs, then):
                handles = [ctx.enqueue(job) for job in jobs]
                self.handles.update({handle.id: handle for handle in handles})
                ctx.reply([handle.id for handle in handles])
                await self.receive(then, ctx)
            case Done(_, result, id):
                assert self.handles[id].is_done
                self.ends[len(self.ends)] = id, result
            case Failed(_, error, may_have_acted, id):
                self.ends[len(self.ends)] = id, (type(error).__name__, str(error)[:200], may_have_acted)
            case Ends():
                ctx.reply(list(self.ends.values()))
            case Open():
                ctx.reply(sum(not handle.is_done for handle in self.handles.values()))
            case "cancel":
                for handle in self.handles.values():
                    handle.cancel()
            case "stop":
                ctx.stop()
            case "fail":
                raise DeclinedError
            case str():
                pass


def setup(system: DistributedActorSystem) -> None:
    system.replicate("owner", Owner)


@dataclass
class World:
    cluster: Cluster
    system: DistributedActorSystem

    async def begin(self, *jobs: Pay | Once | Mail, then: str = "") -> list[str]:
        ids: list[str] = await self.system.ref("owner", Owner).ask(Begin(list(jobs), then), timeout=30)
        return ids

    async def tell(self, what: str) -> None:
        await self.begin(then=what)

    async def ends(self) -> list[Any]:
        return [end for _, end in await self.system.ref("owner", Owner).ask(Ends(), timeout=30)]

    async def operate(self, op: str, **fields: object) -> Any:
        return await self.system.ref("$replicas", node=await self.cluster.leader()).ask({"op": op, **fields})


@pytest.fixture
async def world(cluster: Cluster) -> World:
    return World(cluster, await cluster.start(3, setup))


async def test_job_is_enqueued_only_if_its_transaction_commits(world: World) -> None:
    """[ACTOR-80], [ACTOR-81], [ACTOR-82], JOB-1, JOB-2, JOB-3: A failed transaction enqueues nothing, and a
    finished job leaves nothing in the store.
    """
    seen: list[JobContext] = []

    def pay(job: Pay, ctx: JobContext) -> int:
        seen.append(ctx)
        return 100 // (job.cents if ctx.attempt == 3 else 0)

    world.system.worker(Pay, pay)
    with pytest.raises(DeclinedError):
        await world.begin(Pay(1), then="fail")
    [name] = await world.begin(Pay(5))
    await asyncio.sleep(5)
    assert seen == [JobContext(name, attempt, "owner") for attempt in (1, 2, 3)]
    assert UUID(name).version == 8
    assert await world.system.ref("owner", Owner).ask(Ends()) == [(name, 20)]
    for member in world.cluster.systems.values():
        assert [key for space in (b"r$", b"t", b"d", b"o", b"x", b"j") for key in stored(member, space)] == []


async def test_a_worker_gets_no_job_before_its_commit(world: World) -> None:
    """[ACTOR-80], JOB-3: This holds even for a worker on the leader."""
    seen: list[int] = []

    def pay(job: Pay, ctx: JobContext) -> int:
        seen.append(job.cents)
        return 0

    async def start(system: DistributedActorSystem) -> None:
        system.worker(Pay, pay)

    await world.cluster.run_on(await world.cluster.leader(), start)
    await world.begin(Pay(1))
    await until(lambda: seen)
    leader = await hold_commits(world.cluster)
    await world.system.ref("owner", Owner).send(Begin([Pay(2)]))
    await until(lambda: not world.cluster.systems[leader].is_leader)
    assert seen == [1]


async def test_jobs_that_hang_or_fail_delay_no_other(world: World) -> None:
    """[ACTOR-80], JOB-4, JOB-6: The backoff grows to its maximum, and the concurrency limit is respected."""
    attempts: list[float] = []
    running = Counter[str]()

    async def pay(job: Pay, ctx: JobContext) -> int:
        if job.cents == 0:
            attempts.append(now())
        running.update(now=1)
        running["most"] = max(running.values())
        try:
            await asyncio.sleep(max(0, job.cents))
        finally:
            running.update(now=-1)
        if job.cents <= 0:
            sys.exit(1)
        return job.cents

    world.system.worker(Pay, pay, concurrency=5)
    await world.begin(Pay(3600), Pay(0), *[Pay(-1)] * 20, *[Pay(1)] * 20)
    await asyncio.sleep(8)
    assert await world.ends() == [1] * 20
    assert running["most"] == 5
    await asyncio.sleep(60)
    for number, (before, after) in enumerate(pairwise(attempts[3:]), start=3):
        assert 2**number / 2 <= after - before <= 2**number + 0.5


def raising(error: BaseException) -> Callable[[], object]:
    def act() -> object:
        raise error

    return act


ENDINGS: dict[str, tuple[Callable[[], object], str, str, bool]] = {
    "rejected": (raising(DeclinedError("no funds")), "DeclinedError", "no funds", False),
    "foreign value": (raising(DeclinedError(HTTPStatus.GONE)), "ApplicationError", "DeclinedError: 410", False),
    "error": (raising(OSError("reset")), "ApplicationError", "gave up after attempt 1: OSError: reset", True),
    "cancelled inside": (raising(asyncio.CancelledError()), "ApplicationError", "CancelledError", True),
    "timeout": (lambda: asyncio.sleep(11), "ApplicationError", "timed out after 10 s", True),
    "no value": (object, "ApplicationError", "cannot be sent", True),
    "large": (lambda: bytes(3 << 20), "ApplicationError", "the limit is", True),
    "huge": (lambda: bytes(20 << 20), "ApplicationError", "cannot be sent", True),
    "large error": (raising(DeclinedError("no" * (1 << 20))), "ApplicationError", "nonono", False),
    "unserializable error": (
        raising(DeclinedError(OSError("no funds"))),
        "ApplicationError",
        "no funds",
        False,
    ),
}


@pytest.mark.parametrize("how", ENDINGS)
async def test_job_failure_reports_its_reason_and_whether_it_may_have_acted(world: World, how: str) -> None:
    """[ACTOR-81], JOB-4, JOB-5."""
    act, kind, text, may_have_acted = ENDINGS[how]
    world.cluster.worker(Once, lambda job, ctx: act())
    await world.begin(Once(how))
    await asyncio.sleep(12)
    [end] = await world.ends()
    assert (end[0], end[2]) == (kind, may_have_acted)
    assert text in end[1]


async def test_a_cancelled_job_ends_after_its_attempt(world: World) -> None:
    """[ACTOR-81], JOB-5: The result waits for the running attempt, so a refund cannot overtake the payment."""

    async def pay(job: Pay, ctx: JobContext) -> int:
        await asyncio.sleep(3)
        return 10 // job.cents

    world.system.worker(Pay, pay, concurrency=2)
    await world.begin(Pay(1), Pay(0), Pay(2))
    await asyncio.sleep(1)
    await world.tell("cancel")
    await asyncio.sleep(1)
    assert await world.ends() == [("ApplicationError", "the job was cancelled", False)]
    await asyncio.sleep(30)
    assert (await world.ends())[1:] == [10, ("ApplicationError", "the job was cancelled", True)]


async def test_success_reported_after_job_failed_becomes_a_dead_letter(world: World, capsys) -> None:
    """[ACTOR-81], JOB-5, REPAIR-1: The worker is cut off beyond the deadline. A bulk retry keeps the letter."""

    async def act(job: Once, ctx: JobContext) -> str:
        for name in world.cluster.systems:
            cut(world.cluster, "test", name)
        return "paid"

    world.cluster.worker(Once, act)
    await world.begin(Once())
    await asyncio.sleep(40)
    world.cluster.heal()
    await asyncio.sleep(40)
    [(_, text, may_have_acted)] = await world.ends()
    assert "did not report before the deadline" in text
    assert may_have_acted
    [letter] = (await world.operate("outbox"))["letters"]
    assert "job succeeded after" in letter["error"]
    assert await cli(world.system, "actors", "outbox", "--retry-all") == "0 dead letters queued for retry\n"
    assert "kept 1 dead letter" in capsys.readouterr().err
    assert (await world.operate("outbox"))["letters"][0]["id"] == letter["id"]


@pytest.mark.parametrize(
    ("how", "may_have_acted"),
    [("replicated", True), ("local", True), ("returned", True), ("own", False), ("replaced", False)],
)
async def test_only_the_handlers_own_rejection_means_that_it_had_no_effect(
    world: World, how: str, may_have_acted: bool
) -> None:
    """[ACTOR-81], JOB-4"""

    class Refuser(Actor[str]):
        async def receive(self, msg, ctx):
            raise DeclinedError

    async def act(job: Once, ctx: JobContext) -> None:
        if how == "local":
            await (await world.system.spawn(Refuser)).ask("anything")
        elif how == "replicated":
            await world.tell("fail")
        elif how == "replaced":
            with suppress(DeclinedError):
                await world.tell("fail")
        async with world.system.lease("card"):
            raise DeclinedError

    def delegate(job: Once, ctx: JobContext) -> Any:
        return world.system.ref("owner", Owner).ask("fail")

    world.system.worker(Once, delegate if how == "returned" else act)
    await world.begin(Once())
    await asyncio.sleep(5)
    [(kind, _, flag)] = await world.ends()
    assert (kind, flag) == ("DeclinedError", may_have_acted)


async def test_jobs_survive_their_workers_and_the_leader(cluster: Cluster) -> None:
    """[ACTOR-80], [ACTOR-81], JOB-4: A new leader waits for the reports of running attempts."""
    runs: dict[int, list[str]] = {}

    def with_worker(system: DistributedActorSystem) -> None:
        async def pay(job: Pay, ctx: JobContext) -> int:
            runs.setdefault(job.cents, []).append(str(system.node_id))
            await asyncio.sleep(2)
            return job.cents

        setup(system)
        system.worker(Pay, pay)

    world = World(cluster, await cluster.start(3, with_worker))
    await world.begin(*map(Pay, range(30)))
    await asyncio.sleep(1)
    await cluster.kill(leader := await cluster.leader())
    await asyncio.sleep(40)
    assert sorted(await world.ends()) == [*range(30)]
    assert Counter((nodes[0] == leader, len(nodes)) for nodes in runs.values()) == {
        (True, 2): 10,
        (False, 1): 20,
    }


async def test_a_shutdown_ends_the_attempts(world: World) -> None:
    """JOB-6: A short attempt finishes, and a long one is cancelled and retried immediately."""

    async def pay(job: Pay, ctx: JobContext) -> int:
        await asyncio.sleep(job.cents)
        return job.cents

    async with world.cluster.connect() as client:
        client.worker(Pay, pay, concurrency=2, stop_timeout=3)
        await world.begin(Pay(2), Pay(9), Pay(1))
        await asyncio.sleep(1)
    world.cluster.worker(Pay, lambda job, ctx: 100 * ctx.attempt + job.cents)
    await asyncio.sleep(2)
    assert sorted(await world.ends()) == [2, 101, 209]


@pytest.mark.parametrize("members_stop", [True, False])
async def test_a_stopping_worker_names_the_finished_jobs_that_it_could_not_report(
    members_stop: bool, world: World, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-80] The members exit while the job is running, so its result has nowhere to go."""

    async def pay(job: Pay, ctx: JobContext) -> int:
        await asyncio.sleep(job.cents)
        if job.cents == 4:
            ctx.report_progress("declined")  # the worker sends this before the result
            raise DeclinedError
        return job.cents

    async with world.cluster.connect() as client:
        client.worker(Pay, pay, concurrency=4, stop_timeout=5)
        reported, rejected, late, interrupted = await world.begin(Pay(0), Pay(4), Pay(5), Pay(9))
        await asyncio.sleep(1)
        if members_stop:
            await asyncio.gather(*map(world.cluster.stop, list(world.cluster.systems)))
    warnings = "".join(line for line in logged(caplog) if "job" in line)
    assert (f"Pay {late} of owner" in warnings) == members_stop
    assert (f"Pay {rejected} of owner" in warnings) == members_stop
    assert reported not in warnings
    assert interrupted not in warnings
    assert "cannot be sent" not in warnings


@pytest.mark.usefixtures("failing_actors")
async def test_unhandled_job_failure_can_be_retried(world: World) -> None:
    """[ACTOR-81], JOB-5: A job outlives its actor, and a new actor of that name gets no result."""
    ids: list[str] = []

    def refuse(job: Mail | Once, ctx: JobContext) -> None:
        ids.append(ctx.id)
        raise DeclinedError("no such address")

    await world.begin(Once(), Pay(1), then="stop")
    await world.begin(Mail("ada"))
    world.cluster.worker(Pay, lambda job, ctx: 1)
    world.cluster.worker(Once, refuse)
    world.cluster.worker(Mail, refuse)
    await asyncio.sleep(2)
    letters = (await world.operate("outbox"))["letters"]
    assert ["no such address" in letter["error"] for letter in letters] == [True, True]
    world.cluster.worker(Once, lambda job, ctx: ids.append(ctx.id))
    world.cluster.worker(Mail, lambda job, ctx: ids.append(ctx.id))
    for letter in letters:
        await world.operate("retry", id=letter["id"])
    await asyncio.sleep(2)
    assert list(Counter(ids).values()) == [2, 2]
    assert await world.ends() == []
    assert (await world.operate("outbox"))["dead"] == 0
    assert stored(world.cluster.systems["n1"], b"j") == {}


@pytest.mark.usefixtures("failing_actors")
async def test_cancelling_a_failed_job_removes_its_dead_letter(world: World) -> None:
    """[ACTOR-81], JOB-3: An operator must not be able to retry a job that its actor has cancelled."""

    def refuse(job: Mail, ctx: JobContext) -> None:
        raise DeclinedError

    world.cluster.worker(Mail, refuse)
    await world.begin(Mail("ada"), then="cancel")
    await world.begin(Mail("unknown"))
    await asyncio.sleep(1)
    assert (await world.operate("outbox"))["dead"] == 1
    await world.tell("cancel")
    assert (await world.operate("outbox"))["dead"] == 0


async def test_observer_sees_job_finish_even_if_the_actor_ignores_its_result(world: World) -> None:
    """[ACTOR-60]."""
    await world.begin(Mail("ada"))
    async with aclosing(world.system.ref("owner", Owner).observe(Open())) as answers:
        assert await anext(answers) == 1
        world.cluster.worker(Mail, lambda job, ctx: None)
        assert await asyncio.wait_for(anext(answers), 1) == 0


async def test_unreadable_job_result_does_not_block_other_results(world: World) -> None:
    """[ACTOR-81], JOB-5: The result is delivered once the members can read it."""

    async def admit(system: DistributedActorSystem) -> None:
        system.register_type(RegexFlag)

    async def start_worker(system: DistributedActorSystem) -> None:
        system.worker(Once, lambda job, ctx: job.how or RegexFlag.IGNORECASE)

    # The leader stores a member's result without checking its classes (CLIENT-7).
    [follower, _] = await followers(world.cluster)
    await world.cluster.run_on(follower, start_worker)
    await world.begin(Once(), Once("later"))
    await asyncio.sleep(2)
    assert await world.ends() == ["later"]
    [channel] = (await world.operate("outbox"))["channels"]
    assert "RegexFlag" in channel["problem"]
    await admit(world.system)
    await world.cluster.run_on(await world.cluster.leader(), admit)
    await asyncio.sleep(2)
    assert await world.ends() == ["later", 2]


async def test_worker_does_not_start_an_attempt_after_its_deadline(world: World) -> None:
    """[ACTOR-81], JOB-6: One handler blocks the worker's event loop and cancels its own task. The job behind it
    runs later, still as attempt 1, and both succeed.
    """
    began: list[tuple[str, int]] = []

    async def act(job: Once, ctx: JobContext) -> str:
        began.append((job.how, ctx.attempt))
        if job.how == "blocks":
            world.cluster.computers.clock.now += 9
        cast("asyncio.Task[str]", asyncio.current_task()).cancel()
        return job.how

    world.cluster.worker(Once, act)
    await world.begin(Once("blocks"), Once("waits"))
    await until(lambda: began)
    assert began == [("blocks", 1)]
    await asyncio.sleep(30)
    assert (began[1:], await world.ends()) == ([("waits", 1)], ["blocks", "waits"])


async def test_hung_job_does_not_occupy_all_worker_threads(world: World) -> None:
    """[ACTOR-80]."""
    never = platform.current().event()

    def pay(job: Pay, ctx: JobContext) -> int:
        return job.cents or never.wait()

    world.system.worker(Pay, pay, concurrency=4, stop_timeout=0)
    await world.begin(Pay(0))
    await asyncio.sleep(100)
    await world.begin(Pay(1))
    await asyncio.sleep(1)
    assert await world.ends() == [1]
    never.set()


async def test_job_results_leave_enough_disk_space_to_delete_actors(world: World) -> None:
    """REQUEST-9: Once deletions have freed space, the backlog drains."""
    for name in world.cluster.systems:
        world.cluster.resize_disk(name, 3_000_000)
    await asyncio.sleep(3)
    owners = [world.system.ref(f"owner/{number}", Owner) for number in range(150)]
    for owner in owners:
        await owner.ask(Begin([Once()]))
    world.system.worker(Once, lambda job, ctx: asyncio.sleep(1, bytes(20_000)))
    await asyncio.sleep(40)
    with pytest.raises(DiskFullError):
        await world.begin(Mail("x" * 20_000))
    # Attempts miss their deadline while the disk is full, and may be settled before their owner is deleted.
    with expect_failure(ActorFailedError, match="did not report before the deadline", required=False):
        for owner in owners:
            await owner.ask("stop")
        await asyncio.sleep(90)
    await world.begin(Mail("x" * 20_000))
    figures = (await world.operate("jobs", **{"class": None}))["classes"][f"{__name__}:Once"]
    assert (figures["waiting"], figures["running"], figures["paused"]) == (0, 0, 0)


async def test_large_job_backlog_does_not_block_new_messages(world: World) -> None:
    """[ACTOR-80] This holds even if one transaction enqueues many jobs."""
    for _ in range(3):
        await world.begin(*[Mail("ada")] * 4000)
    world.cluster.worker(Pay, lambda job, ctx: job.cents)
    await world.begin(Pay(7))
    await asyncio.sleep(1)
    assert await world.ends() == [7]


async def test_enqueued_job_stays_within_the_limits_of_every_later_step(cluster: Cluster) -> None:
    """JOB-3: A job that `enqueue` accepts can also be run, retried and failed within the smallest frame size,
    even
    with a long class name and huge errors.
    """

    def fail(job: Once | Pay, ctx: JobContext) -> int:
        if isinstance(job, Once):
            raise DeclinedError(job.how[:3500])
        if ctx.attempt == 1:
            raise OSError("é" * 5000)
        return 1

    def name(system: DistributedActorSystem) -> None:
        system.register_type(Pay, "long:" + "Pay" * 70)
        setup(system)

    world = World(cluster, await cluster.start(3, name, max_frame_size=64 << 10))
    world.system.register_type(Pay, "long:" + "Pay" * 70)
    with pytest.raises(ActorFailedError, match="MessageTooLargeError: the job Once has"):
        await world.begin(Once("x" * 8000))
    for _ in range(20):
        await world.begin(Once("x" * 7800), *[Pay(1)] * 5)
    cluster.worker(Once, fail)
    cluster.worker(Pay, fail)
    await asyncio.sleep(5)
    assert Counter(end if end == 1 else end[0] for end in await world.ends()) == {1: 100, "DeclinedError": 20}


async def test_jobs_without_a_worker_cause_no_work(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-80], JOB-6: A worker without jobs causes no work either."""
    world.cluster.worker(Pay, lambda job, ctx: job.cents)
    await world.begin(Pay(1), *[Mail("ada")] * 600)
    await asyncio.sleep(5)
    calls = calls_of(monkeypatch, JobQueue, "_status")
    before = world.cluster.systems["n1"].commit_index
    await asyncio.sleep(25)
    assert (world.cluster.systems["n1"].commit_index, calls) == (before, [])


async def test_job_results_cannot_be_forged_by_a_caller(world: World) -> None:
    """[ACTOR-79]."""
    [name] = await world.begin(Pay(1))
    with pytest.raises(NotPermittedError, match="only replicated actors may send Done"):
        await world.system.ref("owner", Owner).ask(Done(Pay(1), 1, name))
    with pytest.raises(ActorFailedError, match=r"enqueue\(\) takes a Job, not 1"):
        await world.begin(1)


TRACE: ContextVar[str] = ContextVar("trace")


async def test_a_handler_has_the_context_variables_of_its_request(cluster: Cluster) -> None:
    """[ACTOR-48]."""
    cluster.worker(Once, lambda job, ctx: TRACE.get())
    world = World(cluster, await cluster.start(3, setup, context=[TRACE]))
    TRACE.set("t1")
    await world.begin(Once())
    await asyncio.sleep(1)
    assert await world.ends() == ["t1"]


async def test_job_class_can_be_registered_after_its_worker_starts(cluster: Cluster) -> None:
    """JOB-1: The queue is named after the class's wire name."""

    def setup_with_a_name(system: DistributedActorSystem) -> None:
        system.worker(Pay, lambda job, ctx: job.cents)
        system.register_type(Pay, "shop:Pay")
        setup(system)

    world = World(cluster, await cluster.start(3, setup_with_a_name))
    world.system.register_type(Pay, "shop:Pay")
    await world.begin(Pay(7))
    await asyncio.sleep(1)
    assert await world.ends() == [7]
