"""`casty.workflow` and its sample workflows, in virtual time with faults and deploys."""

import asyncio
import gc
import itertools
import traceback
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import pytest

import casty
import workflow_travel
from casty import ApplicationError, DistributedActorSystem, JobContext, workflow
from casty.base.disk import Sizes
from casty.serialization.registry import TypeRegistry
from casty.testing import Cluster, expect_failure, run_with_faults
from casty.workflow import (
    Flow,
    GetHistory,
    GetOutcome,
    GetWorkflowStatus,
    JobFailedError,
    Workflow,
    WorkflowEndedError,
    WorkflowNotFoundError,
)
from tests.cluster.harness import until
from tests.cluster.inside import node_parts
from tests.compatibility.shop import cli
from tests.workflow.application import HOUR, Application, Function, Receipt, Work
from workflow_travel import Book, Cancel, Decide, Expense, Mail, Plan, Submit, Trip

pytestmark = pytest.mark.extended


def steps(script: str) -> Function:
    """Return a function that takes the named steps. `+` guards an added step, and `-` a removed one."""

    async def run(flow: Flow) -> str:
        for word in script.split():
            name = word.lstrip("+-")
            if word.startswith("+") and flow.has_missed(name):
                continue
            if word.startswith("-") and not flow.has_started(name):
                continue
            if name == "wait":
                await flow.sleep(name, HOUR)
            else:
                await flow.job(name, Work(name))
        return "done"

    return run


@pytest.mark.parametrize(
    ("script", "labels"),
    [("a b wait d c", "abdc"), ("+x a +y b wait +z c", "abzc"), ("-a b -wait -c d", "abd")],
)
async def test_a_compatible_deploy_finishes(app: Application, script: str, labels: str) -> None:
    await app.start(steps("a b wait c"))
    await app.deploy(steps(script))
    assert await app.result() == "done"
    assert app.labels == list(labels)


@pytest.mark.parametrize(
    ("script", "stored"), [("x a b wait c", "a"), ("b a wait c", "a"), ("a b c", "wait"), ("a b", "wait")]
)
async def test_a_timer_that_meets_other_code_can_be_retried(app: Application, script: str, stored: str) -> None:
    await app.start(steps("a b wait c"))
    await app.deploy(steps(script))
    with expect_failure(RuntimeError, match=f"the history has the step '{stored}'"):
        await app.cluster.advance(hours=2)
    assert app.labels == ["a", "b"]
    await app.deploy(steps("a b wait c"))
    await app.retry_dead_letters()
    assert await app.result() == "done"
    assert app.labels == ["a", "b", "c"]


async def test_a_step_cannot_change_its_kind(app: Application) -> None:
    await app.start(steps("wait"))
    await app.deploy(lambda flow: flow.job("wait", Work("a")))
    with expect_failure(RuntimeError, match=r"'wait' \(job\) where the history has the step 'wait' \(sleep\)"):
        await app.cluster.advance(hours=2)


async def test_a_result_that_arrives_during_a_rollback_is_kept(app: Application) -> None:
    await app.start(steps("a +slow b"))
    await app.deploy(steps("a b"))
    with expect_failure(RuntimeError, match="the history has the step 'slow'"):
        app.may_finish.set()
        await asyncio.sleep(5)
    assert (await app.ref.ask(GetHistory()))[-1].ended_at is not None
    await app.deploy(steps("a +slow b"))
    await app.retry_dead_letters()
    assert await app.result() == "done"
    assert app.labels == ["a", "slow", "b"]


async def test_a_step_added_in_two_deploys_survives_a_rollback(app: Application) -> None:
    await app.start(steps("a +x wait b"))
    await app.deploy(steps("a -x wait b"))
    assert await app.result() == "done"
    assert app.labels == ["a", "x", "b"]


async def test_a_step_removed_in_two_deploys_survives_a_rollback(app: Application) -> None:
    await app.start(steps("a -b wait c"))
    await app.deploy(steps("a +b wait c"))
    assert await app.result() == "done"
    assert app.labels == ["a", "c"]


async def test_a_finally_block_may_use_the_result_of_a_step(app: Application) -> None:
    async def run(flow: Flow) -> None:
        try:
            label = (await flow.job("a", Work("a"))).label
        except JobFailedError:
            label = "none"
        finally:
            await flow.job("log", Work(f"after {label}"))  # the point

    await app.start(run)
    assert await app.result() is None
    assert app.labels == ["a", "after a"]


async def test_a_stuck_instance_judges_messages_by_their_arrival(app: Application) -> None:
    async def run(flow: Flow) -> object:
        return [await flow.receive("first", str, HOUR), await flow.receive("second", str, HOUR)]

    await app.start(run)
    for text, hours_before, hours_after in [("in time", 0, 2), ("late", 2, 0)]:
        await app.deploy(steps("other"))
        with expect_failure(RuntimeError, match="the history has the step 'first'"):
            await app.cluster.advance(hours=hours_before)
            await app.ref.ask(text)
            await app.cluster.advance(hours=hours_after)
        await app.deploy(run)
        await app.retry_dead_letters()
    assert await app.result() == ["in time", None]


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_late_retry_does_not_affect_a_deleted_instance(app: Application, is_restarted: bool) -> None:
    await app.start(steps("wait a"))
    await app.deploy(steps("other"))
    with expect_failure(RuntimeError, match="the history has"):
        await app.cluster.advance(hours=2)
    await app.deploy(steps("wait a"))
    await app.ref.ask("This message resumes the instance, and the dead letter remains.")
    assert await app.result() == "done"
    with pytest.raises(WorkflowEndedError):
        await app.ref.ask("too late")
    await app.cluster.advance(days=6)
    assert await app.result() == "done"
    await app.cluster.advance(days=1)
    with pytest.raises(WorkflowNotFoundError):
        await Workflow[Any, object].result_of(app.ref)

    if is_restarted:
        await app.ref.ask(None)
    assert "Resume" in await cli(app.system, "actors", "outbox")
    await app.retry_dead_letters()
    assert [key async for key in app.system.keys("process")] == (["1"] if is_restarted else [])
    assert app.labels == ["a"]


async def test_catching_everything_does_not_compensate_a_waiting_step(app: Application) -> None:
    async def run(flow: Flow) -> object:
        try:
            return await flow.job("a", Work("a"))
        except BaseException:
            with suppress(BaseException):
                await flow.job("undo", Work("undo"))
            return "undone"
        finally:
            with suppress(BaseException):
                await flow.job("last", Work("last"))

    await app.start(run)
    assert await app.result() == Receipt("a")
    assert app.labels == ["a", "last"]


async def test_replays_see_the_original_outcomes(app: Application) -> None:
    async def run(flow: Flow) -> object:
        async def read_clock(ctx: Any) -> list[float]:
            return [ctx.time]

        times = await flow.once("clock", read_clock)
        time = times.pop()
        await flow.sleep("wait", HOUR)
        return time, await flow.jobs("nothing", [])

    await app.start(run)
    result = await app.result()
    history = await app.ref.ask(GetHistory())
    assert [step.name for step in history] == ["clock", "wait", "nothing"]
    assert result == (history[0].started_at, [])


@pytest.mark.parametrize(
    ("function", "error"),
    [
        (steps("a a"), "used twice"),
        (lambda flow: flow.sleep("nap", 5), "pass a `datetime.timedelta`"),
        (lambda flow: flow.once("outer", lambda ctx: flow.job("inner", Work("a"))), "inside another step"),
    ],
)
async def test_a_misused_step_is_reported(app: Application, function: Function, error: str) -> None:
    with expect_failure(Exception, match=error):
        await app.start(function)


@pytest.mark.parametrize(("labels", "may_have_acted"), [("refused refused", False), ("refused a", True)])
async def test_a_failed_step_says_whether_any_job_acted(
    app: Application, labels: str, may_have_acted: bool
) -> None:
    await app.start(lambda flow: flow.jobs("all", map(Work, labels.split())))
    with pytest.raises(JobFailedError, match="the step 'all' failed: no") as caught:
        await app.result()
    assert (caught.value.may_have_acted, str(caught.value.error)) == (may_have_acted, "no")
    assert (await app.ref.ask(GetHistory()))[0].error == "no"
    outcome = await app.ref.ask(GetOutcome())
    assert outcome is not None and outcome.may_have_acted == may_have_acted


@pytest.mark.parametrize("count", [7, pytest.param(10_000, marks=pytest.mark.slow)])
async def test_a_large_step_returns_its_results_in_order(
    app: Application, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The results of 10,000 jobs add up to 20 MB, which is more than one transaction can write."""
    monkeypatch.setattr(workflow, "GROUP_SIZE", min(workflow.GROUP_SIZE, count // 3))
    labels = [str(number) for number in range(count)]

    async def run(flow: Flow) -> object:
        receipts = await flow.jobs("all", (Work(label, 2000) for label in labels))
        await flow.job("last", Work("last"))
        return [receipt.label for receipt in receipts]

    await app.start(run)
    assert await app.result() == labels
    assert sorted(app.labels) == sorted([*labels, "last"])
    await app.cluster.advance(days=7)
    assert await app.ref.ask(GetHistory()) == []


@pytest.mark.parametrize(
    ("error", "canceled"),
    [(ApplicationError("full"), ["hotel", "car"]), (ConnectionError("lost"), ["flight", "hotel", "car"])],
)
async def test_a_trip_cancels_what_may_be_booked(
    cluster: Cluster, error: Exception, canceled: list[str]
) -> None:
    items: list[str] = []

    async def book(job: Book, ctx: JobContext) -> str:
        if job.item == "flight":
            raise error
        return "code"

    async def cancel(job: Cancel, ctx: JobContext) -> None:
        items.append(job.item)

    cluster.worker(Book, book)
    cluster.worker(Cancel, cancel)
    trip = (await cluster.start(1, workflow_travel.setup)).ref("trip/1", Trip)
    await trip.ask(Plan(["car", "hotel", "flight"]))
    await cluster.advance(hours=1)
    with pytest.raises(JobFailedError, match=str(error)):
        await Trip.result_of(trip)
    assert items == canceled


async def test_a_trip_cancels_the_rest_if_one_cancellation_fails(cluster: Cluster) -> None:
    cancelled: list[str] = []
    job_ids: list[str] = []

    async def book(job: Book, ctx: JobContext) -> str:
        job_ids.append(ctx.id)
        return await workflow_travel.book(job, ctx)

    async def cancel(job: Cancel, ctx: JobContext) -> None:
        if job.item == "hotel":
            raise ApplicationError("too late")
        cancelled.append(job.item)

    cluster.worker(Book, book)
    cluster.worker(Cancel, cancel)
    system = await cluster.start(1, workflow_travel.setup)
    await system.ref("trip/1").ask(Plan(["car", "hotel", "yacht"]))
    with pytest.raises(ApplicationError, match="no yacht is available; could not cancel: hotel"):
        await Trip.result_of(system.ref("trip/1"))
    assert cancelled == ["car"]

    await system.ref("trip/2").ask(Plan(["yacht"]))
    with pytest.raises(JobFailedError) as caught:
        await Trip.result_of(system.ref("trip/2"))
    assert caught.value.job_id == job_ids[-1]


async def test_an_expense_expires_after_its_reminders(cluster: Cluster) -> None:
    texts: list[str] = []

    async def mail(job: Mail, ctx: JobContext) -> None:
        texts.append(job.text)

    cluster.worker(Mail, mail)
    expense = (await cluster.start(1, workflow_travel.setup)).ref("expense/1", Expense)
    await expense.ask(Submit(500))
    await cluster.advance(days=4)
    assert await Expense.result_of(expense) == "expired"
    assert texts == ["please decide"] * 3 + ["expired"]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6))])
def test_instances_finish_despite_faults(seed: int) -> None:
    keys: list[str] = []

    async def begin(system: DistributedActorSystem, random: Random) -> None:
        key = str(random.getrandbits(64))
        await system.ref(f"trip/{key}", Trip).ask(Plan(["car", "yacht"]))
        await system.ref(f"expense/{key}", Expense).ask(Submit(500))
        await system.ref(f"expense/{key}", Expense).ask(Decide(is_approved=True))
        keys.append(key)
        await asyncio.sleep(1)

    async def check(system: DistributedActorSystem) -> None:
        assert keys
        for key in keys:
            assert await Expense.result_of(system.ref(f"expense/{key}", Expense)) == "approved"
            trip = system.ref(f"trip/{key}", Trip)
            with pytest.raises(JobFailedError, match="no yacht"):
                await Trip.result_of(trip)
            history = await trip.ask(GetHistory())
            assert [step.name for step in history][:3] == ["plan", "book car", "book yacht"]
            assert history[-1].name == "cancel car"

    run_with_faults(workflow_travel.setup, begin, check, seeds=[seed], seconds=5)


async def test_the_function_cannot_change_stored_jobs_or_errors(app: Application) -> None:
    async def run(flow: Flow) -> object:
        held = ApplicationError("original")

        async def fail(ctx: object) -> None:
            raise held

        texts = []
        try:
            await flow.once("fail", fail)
        except ApplicationError as error:
            texts.append(str(error))
            error.args = held.args = ("changed",)
        job = Work("refused")
        try:
            await flow.job("work", job)
        except JobFailedError as failure:
            texts.append(str(failure.error))
            failure.error.args = ("changed",)
        finally:
            vars(job)["label"] = "changed"
        await flow.sleep("wait", HOUR)
        return texts

    await app.start(run)
    assert await app.result() == ["original", "no"]
    assert app.labels == ["refused"]


async def test_a_workflow_does_not_make_other_classes_of_casty_acceptable(app: Application) -> None:
    """[VALUE-2] [CLIENT-7] Registering or sending a class normally makes its whole package trusted."""
    await app.start(steps("a"))
    await app.result()
    other_class = f"{Sizes.__module__}:{Sizes.__name__}"
    member = node_parts(app.cluster.systems["n1"]).types
    assert not member.is_common(Sizes)
    with pytest.raises(casty.UnknownTypeError):
        member.client_codec_named(other_class)

    client = TypeRegistry()
    client.codec_for(GetHistory)
    with pytest.raises(casty.UnknownTypeError):
        client.member_codec_named(other_class)


async def test_the_traceback_of_a_misused_step_begins_in_the_application(
    app: Application, caplog: pytest.LogCaptureFixture
) -> None:
    with expect_failure(ValueError):
        await app.start(steps("a a"))
    trace = next(record.exc_info[2] for record in caplog.records if record.exc_info)
    first, second, *_ = traceback.extract_tb(trace)
    assert Path(first.filename).name == "application.py"
    assert second.line == "await flow.job(name, Work(name))"


class Endless(Workflow[None, None]):
    @staticmethod
    async def run(flow: Flow) -> None:
        for number in itertools.count():
            await flow.jobs(str(number), [])


@pytest.mark.real_time
async def test_the_time_limit_interrupts_a_long_replay_and_names_the_function(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-85]"""

    def setup(system: DistributedActorSystem) -> None:
        Endless.declare(system, "endless")

    async with casty.embedded(tmp_path, setup) as system:
        # The interruption could otherwise land in the callback with which Hypothesis times the collector.
        callbacks = gc.callbacks[:]
        gc.callbacks.clear()
        try:
            await system.ref("endless/1", Endless).ask(None)
            await until(lambda: "took longer than" in caplog.text)
        finally:
            gc.callbacks.extend(callbacks)
    assert f"{__file__}:" in caplog.text and "Endless.run" in caplog.text


def test_run_must_not_be_an_instance_method() -> None:
    async def run(self: object, flow: Flow) -> None:
        pass

    invoice: Any = type("Invoice", (Workflow,), {"run": run})
    with pytest.raises(TypeError, match=r"Invoice\.run must be a static method"):
        invoice.declare(DistributedActorSystem("127.0.0.1", 0), "invoice")


async def test_job_that_once_enqueued_leaves_a_dead_letter_that_runs_it_again(app: Application) -> None:
    async def enqueue(ctx: Any) -> None:
        ctx.enqueue(Work("refused"))
        ctx.enqueue(Work("canceled")).cancel()

    async def run(flow: Flow) -> object:
        await flow.once("enqueue", enqueue)
        return (await flow.job("a", Work("a"))).label

    with expect_failure(Exception, match="no") as failures:
        await app.start(run)
        assert await app.result() == "a"
        assert len(failures) == 1
        await cli(app.system, "actors", "jobs", "--retry-all", f"{Work.__module__}:Work", "--yes")
        await asyncio.sleep(2)
    assert sorted(app.labels) == ["a", "refused", "refused"]


async def test_finally_block_does_not_change_the_status_of_a_waiting_instance(app: Application) -> None:
    async def run(flow: Flow) -> None:
        missing = ["signature"]
        try:
            flow.set_status(missing)
            await flow.sleep("wait", HOUR)
        finally:
            missing.clear()
            flow.set_status("closed")

    await app.start(run)
    assert await app.ref.ask(GetWorkflowStatus()) == ["signature"]
    await app.result()
    assert await app.ref.ask(GetWorkflowStatus()) == "closed"


async def test_status_cannot_be_set_in_an_action_that_replays_skip(app: Application) -> None:
    async def run(flow: Flow) -> None:
        async def action(ctx: object) -> None:
            flow.set_status("paid")

        await flow.once("pay", action)

    with expect_failure(RuntimeError, match="after the step"):
        await app.start(run)
        await app.cluster.advance(hours=1)


@dataclass(frozen=True)
class Weigh(casty.Job[str]):
    grams: float


def quotes(*labels: str) -> Function:
    async def run(flow: Flow) -> object:
        receipts = await flow.jobs("quote", [Work(label) for label in labels])
        await flow.sleep("wait", HOUR)
        return {label: receipt.label for label, receipt in zip(labels, receipts, strict=False)}

    return run


@pytest.mark.parametrize("labels", ["ba", "ac", "a", "abc", ""])
async def test_a_changed_list_of_jobs_stops_the_instance_until_it_is_restored(
    app: Application, labels: str
) -> None:
    await app.start(quotes("a", "b"))
    await app.deploy(quotes(*labels))
    with expect_failure(RuntimeError, match="passes .* to the step 'quote'"):
        await app.cluster.advance(hours=2)
    await app.deploy(quotes("a", "b"))
    await app.retry_dead_letters()
    assert await app.result() == {"a": "a", "b": "b"}


async def test_jobs_that_do_not_equal_their_copies_still_match(app: Application) -> None:
    async def run(flow: Flow) -> object:
        return await flow.jobs("weigh", [Weigh(float("nan"))])

    async def weigh(job: Weigh, ctx: JobContext) -> str:
        return str(job.grams)

    await app.start(run)
    app.system.worker(Weigh, weigh)
    assert await app.result() == ["nan"]
