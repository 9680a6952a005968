"""Heartbeats and interruption with real `casty worker` processes. This module is also their application.

The tests print how long each reaction took (see them with `pytest -s`), but require only that it comes
long before the job's timeout.
"""

import asyncio
import signal
import threading
import time
from collections.abc import AsyncGenerator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

import casty
from tests.processes.nodes import ALONE, BOUND, NodeProcess, node

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@dataclass(frozen=True)
class Export(casty.Job[str]):
    timeout = 900


@dataclass(frozen=True)
class Status(casty.Query[str | None]):
    """A query for the export's outcome, or for its progress while it runs."""


type Message = str | Status | casty.Done[Export] | casty.Failed[Export]


class Report(casty.ReplicatedActor[Message]):
    def __init__(self) -> None:
        self.export: casty.JobHandle | None = None
        self.outcome: str | None = None

    async def receive(self, msg: Message, ctx: casty.ReplicatedContext[Message]) -> None:
        if self.export is None:
            self.export = ctx.enqueue(Export())
            return
        match msg:
            case "interrupt":
                self.export.cancel(interrupt=True)
            case casty.Done():
                self.outcome = f"done: {msg.result}"
            case casty.Failed():
                self.outcome = f"failed: may_have_acted={msg.may_have_acted}"
            case Status():
                ctx.reply(self.outcome or self.export.progress(str))


def setup(system: casty.DistributedActorSystem) -> None:
    system.replicate("report", Report)


def async_worker(client: casty.Client) -> None:
    async def export(job: Export, ctx: casty.JobContext) -> str:
        if ctx.attempt > 1:
            return f"attempt {ctx.attempt} resumed from {ctx.last_progress(str)}"
        ctx.report_progress("page 7")
        try:
            return await asyncio.Future[str]()
        except asyncio.CancelledError:
            print("interrupted", flush=True)
            raise

    client.worker(Export, export)


def threaded_worker(client: casty.Client) -> None:
    def export(job: Export, ctx: casty.JobContext) -> str:
        ctx.report_progress("page 7")
        while not ctx.is_cancelled:
            time.sleep(0.01)
        print("interrupted", flush=True)
        raise InterruptedError

    client.worker(Export, export)


def blocked_worker(client: casty.Client | casty.DistributedActorSystem) -> None:
    def export(job: Export, ctx: casty.JobContext) -> str:
        ctx.report_progress("page 7")
        if ctx.attempt == 1:
            with ThreadPoolExecutor() as pool:  # Python would wait for its thread at exit
                pool.submit(threading.Event().wait)
        return f"attempt {ctx.attempt}"

    client.worker(Export, export, stop_timeout=0)


def single_attempt(system: casty.DistributedActorSystem) -> None:
    Export.max_attempts = 1
    setup(system)


def blocked_node(system: casty.DistributedActorSystem) -> None:
    single_attempt(system)
    blocked_worker(system)


def start_worker(folder: Path, name: str, function: str, seed: str) -> AbstractAsyncContextManager[NodeProcess]:
    arguments = ("worker", f"{__name__}:{function}", "--seeds", seed)
    return node(folder, *arguments, node_id=name, module="casty.__main__")


@asynccontextmanager
async def pending_export(
    folder: Path, function: str = "setup"
) -> AsyncGenerator[tuple[str, casty.ReplicatedRef[Message]]]:
    """Start a node and enqueue an export. Yield the node's address and the export's actor."""
    async with node(folder, f"{__name__}:{function}", *ALONE) as member:
        await member.ready()
        async with casty.connect([member.listen]) as client:
            report = client.ref("report/1", Report)
            await report.ask("start", timeout=BOUND)
            yield member.listen, report


async def status_after(report: casty.ReplicatedRef[Message], previous: str | None) -> str | None:
    """Wait until the status differs from `previous`, and return it."""
    async with asyncio.timeout(3 * BOUND), aclosing(report.observe(Status())) as statuses:
        status = previous
        while status == previous:
            status = await anext(statuses)
        return status


async def test_a_killed_workers_job_resumes_from_its_progress(tmp_path: Path) -> None:
    """[ACTOR-102] [ACTOR-103]"""
    async with (
        pending_export(tmp_path) as (seed, report),
        start_worker(tmp_path, "first", "async_worker", seed) as first,
    ):
        assert await status_after(report, None) == "page 7"
        async with start_worker(tmp_path, "second", "async_worker", seed):
            first.signal(signal.SIGKILL)
            killed = time.monotonic()
            assert await status_after(report, "page 7") == "done: attempt 2 resumed from page 7"
            print(f"the job resumed {time.monotonic() - killed:.1f} s after the kill")


@pytest.mark.parametrize("function", ["async_worker", "threaded_worker"])
async def test_an_interrupt_stops_a_running_handler(tmp_path: Path, function: str) -> None:
    """[ACTOR-102]"""
    async with (
        pending_export(tmp_path) as (seed, report),
        start_worker(tmp_path, "worker", function, seed) as worker,
    ):
        assert await status_after(report, None) == "page 7"
        interrupted = time.monotonic()
        await report.ask("interrupt", timeout=BOUND)
        assert await worker.read_line() == "interrupted\n"
        print(f"the handler stopped {time.monotonic() - interrupted:.2f} s after the interrupt")
        assert await status_after(report, "page 7") == "failed: may_have_acted=True"
        worker.signal(signal.SIGTERM)
        assert await worker.wait() == 0
        assert "Traceback" not in worker.log


async def test_a_stopped_worker_requeues_a_blocked_job(tmp_path: Path) -> None:
    """[ACTOR-80] The job's only attempt is not used up, and its threads do not keep the process alive."""
    async with (
        pending_export(tmp_path, "single_attempt") as (seed, report),
        start_worker(tmp_path, "first", "blocked_worker", seed) as first,
    ):
        assert await status_after(report, None) == "page 7"
        first.signal(signal.SIGTERM)
        assert await first.wait() == 0
        async with start_worker(tmp_path, "second", "blocked_worker", seed):
            assert await status_after(report, "page 7") == "done: attempt 2"


async def test_a_stopped_node_requeues_a_blocked_job(tmp_path: Path) -> None:
    """[ACTOR-80] The job's only attempt is not used up, so the restarted node runs it again."""
    arguments = (f"{__name__}:blocked_node", *ALONE, "--persistence-dir", str(tmp_path / "data"))
    for previous, expected in ((None, "page 7"), ("page 7", "done: attempt 2")):
        async with node(tmp_path, *arguments) as member:
            await member.ready()
            async with casty.connect([member.listen]) as client:
                report = client.ref("report/1", Report)
                await report.ask("start", timeout=BOUND)
                assert await status_after(report, previous) == expected
            member.signal(signal.SIGTERM)
            assert await member.wait() == 0
