"""Job keys, their concurrency limit, and the rate limit."""

import asyncio
from hashlib import sha256

import pytest

from casty import (
    ActorFailedError,
    Job,
    JobContext,
    Retry,
)
from casty.replicated.jobs.fair_queue import FairQueue
from casty.replicated.jobs.queue import JobQueue
from casty.replicated.jobs.state import JobState
from casty.replicated.store.pending import PendingState
from casty.replicated.store.state_machine import REVISION_BYTES, TIME_BYTES, Store
from casty.testing import Cluster
from tests.replicated.inside import now, stored, until
from tests.replicated.jobs.tasks import (
    Cancel,
    Outcomes,
    Start,
    Task,
    log_time,
    queue_in,
    start,
    wait_reasons,
)


@pytest.mark.parametrize("concurrency", [1, 10])
async def test_job_keys_are_served_round_robin(cluster: Cluster, concurrency: int) -> None:
    """[ACTOR-100] The rotation holds even within one fetch by a worker. Cancelled jobs and empty keys leave
    nothing in the store.
    """
    started: list[str] = []

    async def run(job: Task, ctx: JobContext) -> None:
        started.append(job.name)

    system, board = await start(cluster, "a1 a2 a3 a4 b1 b2 c1 c2")
    await board.ask(Cancel("a2"))
    await board.ask(Cancel("c1"))
    assert queue_in(cluster).largest_backlogs(5) == [("a", 3, 0), ("b", 2, 0)]
    system.worker(Task, run, concurrency=concurrency)
    await asyncio.sleep(1)
    assert started == ["a1", "b1", "c2", "a3", "b2", "a4"]
    assert stored(cluster.systems["n1"], b"r$") == {}


async def test_a_retrying_job_blocks_only_its_key(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-100] Raising `Retry` does not use up an attempt."""
    monkeypatch.setattr(Task, "concurrency_per_key", 1)
    monkeypatch.setattr(Task, "max_attempts", 1)
    started: list[str] = []

    async def run(job: Task, ctx: JobContext) -> None:
        started.append(job.name)
        if job.name == "a1" and ctx.attempt == 1:
            raise Retry(after=3)

    system, _ = await start(cluster, "a1 a2 b1 b2")
    system.worker(Task, run)
    await asyncio.sleep(2.9)
    assert wait_reasons(cluster) == ["backoff", "key"]
    await asyncio.sleep(1)
    assert started == ["a1", "b1", "b2", "a1", "a2"]
    assert stored(cluster.systems["n1"], b"r$") == {}


async def test_a_lowered_limit_applies_to_the_next_job(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-100] The new limit applies even to a job that is already in the ready queue."""
    started: list[str] = []

    async def run(job: Task, ctx: JobContext) -> None:
        started.append(job.name)
        await asyncio.sleep(3)

    system, _ = await start(cluster, "a1 a2 a3")
    monkeypatch.setattr(Task, "concurrency_per_key", 3)
    async with cluster.connect() as old:
        old.worker(Task, run, concurrency=1)
        await until(lambda: started)
        monkeypatch.setattr(Task, "concurrency_per_key", 1)
        system.worker(Task, run)
        await asyncio.sleep(1)
        assert started == ["a1"]
    await asyncio.sleep(1)
    assert started == ["a1", "a2"]


async def test_a_raised_limit_unblocks_a_key_at_the_next_retry(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-100] The key is unblocked although none of its jobs is enqueued or finishes."""

    async def run(job: Task, ctx: JobContext) -> None:
        if job.name == "a1":
            raise Retry(after=3)

    system, board = await start(cluster, "a1 a2 a3")
    monkeypatch.setattr(Task, "concurrency_per_key", 1)
    async with cluster.connect() as old:
        old.worker(Task, run)
        await until(lambda: wait_reasons(cluster) == ["backoff", "key", "key"])
    monkeypatch.setattr(Task, "concurrency_per_key", 2)
    system.worker(Task, run)
    await asyncio.sleep(4)
    assert await board.ask(Outcomes()) == {"a2": None, "a3": None}


def test_jobs_from_0_3_join_their_keys_in_order() -> None:
    """[ACTOR-100] Old jobs stay ahead of newer jobs with the same key, and respect the key's limit."""
    revisions = (number.to_bytes(REVISION_BYTES) for number in range(100))
    tables = JobQueue()
    tables.per_key = 1
    order = FairQueue(tables, PendingState(Store(), revisions))
    jobs = {next(revisions): JobState(0, 0) for _ in range(4)}
    *old, new = jobs
    for revision in old:
        tables.line[bytes(TIME_BYTES) + revision] = None
    order.add("key", new, jobs[new])
    for expected, job in jobs.items():
        ready = (position.revision for position in order.ready(None, 10))
        assert [revision for revision in ready if order.claim("key", revision, jobs[revision])] == [expected]
        order.release("key", job)
    assert not tables.keys


async def test_workers_share_the_rate_limit(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-101]."""
    monkeypatch.setattr(Task, "rate_limit", 2)
    times: list[float] = []

    async def run(job: Task, ctx: JobContext) -> None:
        times.append(now())

    system, _ = await start(cluster, "a b c d e f")
    async with cluster.connect() as client:
        system.worker(Task, run)
        client.worker(Task, run)
        await asyncio.sleep(3)
    assert [time - times[0] for time in times] == pytest.approx([0, 0.5, 1, 1.5, 2, 2.5], abs=0.1)


@pytest.mark.extended
@pytest.mark.parametrize("rate", [3, 10, 15, 50])
@pytest.mark.slow_except("15")
async def test_job_starts_stay_near_the_rate_limit_in_every_second(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, rate: int
) -> None:
    """[ACTOR-101] There is no burst at the start or after an idle period, and the queue still nearly reaches
    the rate.
    """
    monkeypatch.setattr(Task, "rate_limit", rate)
    times: list[float] = []

    async def run(job: Task, ctx: JobContext) -> None:
        times.append(now())

    system, board = await start(cluster, "")
    system.worker(Task, run, concurrency=100)
    for batch in (1, 2):
        await board.ask(Start(" ".join(f"a{number}" for number in range(2 * rate))))
        await asyncio.sleep(2.2)
        assert len(times) == batch * 2 * rate
        await asyncio.sleep(2)
    busiest = max(sum(first <= other < first + 1 for other in times) for first in times)
    assert busiest <= rate + max(1, rate / 10)


async def test_a_throttled_queue_waits_for_its_timer_or_a_higher_limit(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-101] A throttled queue is not reported as lacking workers."""
    monkeypatch.setattr(Task, "rate_limit", 1 / 600)
    system, board = await start(cluster, "a b c")
    system.worker(Task, lambda job, ctx: "slow")
    await cluster.advance(seconds=700)
    assert wait_reasons(cluster) == ["rate_limit"]
    assert queue_in(cluster).statistics(log_time(cluster))["unattended"] == 0
    monkeypatch.setattr(Task, "rate_limit", 10)
    async with cluster.connect() as client:
        client.worker(Task, lambda job, ctx: "fast")
        await asyncio.sleep(1)
    assert await board.ask(Outcomes()) == {"a": "slow", "b": "slow", "c": "fast"}


async def test_long_keys_keep_their_order_and_stay_apart(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-100], JOB-7: The keys differ only at the end, and are cut in the middle of a character."""
    monkeypatch.setattr(Task, "concurrency_per_key", 1)
    started: list[str] = []

    async def run(job: Task, ctx: JobContext) -> None:
        started.append(job.name)
        await asyncio.sleep(1)

    system, board = await start(cluster, "")
    keys = {"a1 a2": "x" + "é" * 50_000 + "a", "b1 b2": "x" + "é" * 50_000 + "b"}
    for names, key in keys.items():
        await board.ask(Start(names, key))
    await board.ask(Start("c1 c2", "c" * 255))
    shortened = {"x" + "é" * 94 + "#" + sha256(key.encode()).hexdigest() for key in keys.values()}
    assert {backlog.key for backlog in queue_in(cluster).largest_backlogs(5)} == {*shortened, "c" * 255}
    system.worker(Task, run)
    await asyncio.sleep(0.5)
    assert started == ["a1", "b1", "c1"]
    await asyncio.sleep(1)
    assert sorted(started[3:]) == ["a2", "b2", "c2"]


async def test_an_invalid_key_fails_the_transaction(cluster: Cluster) -> None:
    _, board = await start(cluster, "")
    for key in ("", "a\n", "a" * 300 + "\n", 7):
        with pytest.raises(ActorFailedError, match="key must be"):
            await board.ask(Start("a", key))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("concurrency_per_key", 0),
        ("concurrency_per_key", 1.5),
        ("rate_limit", 0),
        ("rate_limit", float("nan")),
        ("rate_limit", "5/s"),
        ("heartbeat_timeout", 1),
        ("max_crashes", 101),
    ],
)
def test_an_invalid_limit_fails_the_class_definition(name: str, value: object) -> None:
    with pytest.raises((TypeError, ValueError), match=f"Bad.{name} must be"):
        type("Bad", (Job,), {name: value})
