"""Operator commands for inspecting and managing jobs, in virtual time."""

import asyncio
import json
import re
from dataclasses import dataclass
from typing import Any, ClassVar

import pytest

from casty import (
    ActorNotFoundError,
    ApplicationError,
    ChangeRefusedError,
    Client,
    DistributedActorSystem,
    Failed,
    Job,
    JobContext,
    JobHandle,
    ReplicatedActor,
    ReplicatedContext,
)
from casty.cli.admin.status import fetch_report, format_report
from casty.metrics import Collector
from casty.monitoring.jobs import UNATTENDED_SECONDS
from casty.replicated.jobs import queue_view
from casty.replicated.jobs.queue_view import OLDEST_MAX
from casty.testing import Cluster
from tests.cli.events import EVIL, casty
from tests.cli.page import COMMAND
from tests.cli.statuses import status_json
from tests.monitoring.scraping import scrape
from tests.replicated.inside import store_of
from tests.support import DOCS

pytestmark = pytest.mark.extended


@dataclass(frozen=True)
class Charge(Job[None]):
    """A job whose actor handles `Failed`."""

    cents: int
    retry_delay: ClassVar[float] = 60


@dataclass(frozen=True)
class Mail(Job[None]):
    """A job whose failure becomes a dead letter."""

    to: str
    max_attempts: ClassVar[int | None] = 1


@dataclass(frozen=True)
class Ship(Job[None]):
    seconds: float = 0
    timeout: ClassVar[float] = 600


@dataclass(frozen=True)
class Export(Job[None]):
    year: int
    concurrency_per_key = 1
    timeout = 900
    retry_delay = 300


@dataclass(frozen=True)
class Poll(Job[None]):
    rate_limit = 1 / 300
    concurrency_per_key = 1


@dataclass(frozen=True)
class WithKeys:
    jobs: dict[str, list[Job[None]]]


class RefusedError(ApplicationError):
    pass


type Message = list[Job[None]] | WithKeys | Failed[Charge] | str


class Order(ReplicatedActor[Message]):
    def __init__(self) -> None:
        self.last: JobHandle | None = None
        self.error: ApplicationError | None = None

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case Failed():
                self.error = msg.error
            case str():
                raise RefusedError(msg)
            case WithKeys():
                for key, batch in msg.jobs.items():
                    for job in batch:
                        ctx.enqueue(job, key=key)
            case _:
                for job in msg:
                    self.last = ctx.enqueue(job)


def name_jobs(process: DistributedActorSystem | Client) -> None:
    for kind in (Charge, Export, Mail, Poll, Ship):
        process.register_type(kind, f"shop:{kind.__name__}")


def setup(system: DistributedActorSystem) -> None:
    name_jobs(system)
    system.replicate("order", Order)


async def charge(job: Charge, ctx: JobContext) -> None:
    if job.cents > 1000:
        raise ConnectionError("the provider answers 503")


async def mail(job: Mail, ctx: JobContext) -> None:
    raise RefusedError(job.to)


async def ship(job: Ship, ctx: JobContext) -> None:
    await asyncio.sleep(job.seconds)


async def export(job: Export, ctx: JobContext) -> None:
    ctx.report_progress({"rows": 1200})
    if job.year < 2000:
        raise ConnectionError("the archive is offline")
    await asyncio.Event().wait()


async def enqueue_with_keys(system: DistributedActorSystem, batches: dict[str, list[Job[None]]]) -> None:
    await system.ref("order/19", Order).ask(WithKeys(batches))


async def enqueue(system: DistributedActorSystem, key: object, *jobs: Job[None]) -> None:
    await system.ref(f"order/{key}", Order).ask(list(jobs))


async def jobs(system: DistributedActorSystem, name: str) -> Any:
    answer = json.loads(await casty(system, f"casty actors jobs shop:{name} --json"))
    return answer | answer["classes"][f"shop:{name}"]


async def reasons(system: DistributedActorSystem, name: str) -> list[str | None]:
    return [job["reason"] for job in (await jobs(system, name))["jobs"]]


async def findings(system: DistributedActorSystem) -> list[str]:
    """Return the warnings about jobs in `casty status`, and assert that they leave its exit status at 0."""
    report = await fetch_report(system)
    found = [line for line in format_report(report, "").splitlines() if "shop:" in line and "casty" not in line]
    assert report.exit_status == 0
    assert len(found) == sum(each["needs_attention"] for each in status_json(report)["jobs"].values())
    return found


DETAILS = """\
$ casty actors jobs shop:Export
CLASS        WAITING  RUNNING  RETRYING  AGE  ATTEMPTS  FAILED  DEAD
shop:Export        2        1         0  5 s         1       0     0

Largest backlogs:
  KEY   WAITING  SLOTS IN USE
  acme        2             1

Unfinished jobs, oldest first:
  1.71  job 0d5c1f3e-7b52-8c04-9e6a-3f81c2d7a940 of order/19, running, 1 attempt, 5 s old
    Export(year=2024)
    key: acme
    progress: {'rows': 1200}
  1.72  job 92e7ab60-41d8-8f3b-b1c5-7a09e64d28f3 of order/19, waiting for its key, 0 attempts, 5 s old
    Export(year=2025)
    key: acme
  1.73  job 6a38f9c1-d027-85ae-8b74-c51e0f92b6d8 of order/19, waiting for its key, 0 attempts, 5 s old
    Export(year=2026)
    key: acme
$ casty actors jobs shop:Charge
CLASS        WAITING  RUNNING  RETRYING     AGE  ATTEMPTS  FAILED  DEAD
shop:Charge        0        0         1  16 min         8       0     0

A job of shop:Charge is still failing after 16 min.

Unfinished jobs, oldest first:
  1.2  job bf66d056-88c9-8a99-bdcc-60b723878a38 of order/17, waiting to retry, 7 attempts, 16 min old
    Charge(cents=2500)
    key: order/17
    ConnectionError: the provider answers 503

Jobs are retried automatically. Fix the cause, or cancel the job:
  casty actors jobs --cancel ID
$ casty actors jobs --cancel 1.2
1.2 was canceled; a running attempt may still succeed
$ casty actors jobs shop:Mail
CLASS      WAITING  RUNNING  RETRYING  AGE  ATTEMPTS  FAILED  DEAD
shop:Mail        0        0         0    -         1       1     1

shop:Mail has 1 failed job in the dead-letter queue.

Dead letters:
  d1.6  job 4c22df73-1cad-85f7-a501-585472ce4771 of order/17, failed 2027-01-04T09:00:01Z
    Mail(to='ann@example')
    RefusedError: ann@example

Fix the cause and retry the dead letter, or drop it:
  casty actors jobs --retry ID
  casty actors jobs --drop ID
$ casty actors jobs --retry d1.6
d1.6 was queued for retry
"""
"""The commands that the guide describes only in words, with their output."""


@pytest.mark.usefixtures("failing_actors")
async def test_the_commands_print_what_the_page_says(cluster: Cluster) -> None:
    def settled(text: str) -> str:
        """Remove ids, times and anything that depends on the random backoff."""
        return re.sub(r"[-0-9a-f]{36}|\S+Z|\d+\.\d+|\d+ attempts|(?<=min)  +\d+| ", "", text)

    system = await cluster.start(1, setup)
    assert await casty(system, "casty actors jobs") == "No jobs have been enqueued yet.\n"
    name_jobs(system)
    system.worker(Charge, charge)
    system.worker(Mail, mail)
    await enqueue(system, 17, Charge(2500), Charge(900), Mail("ann@example"))
    await asyncio.sleep(660)
    await enqueue(system, 18, Ship(), Ship())
    await asyncio.sleep(305)
    system.worker(Export, export)
    await enqueue_with_keys(system, {"acme": [Export(2024), Export(2025), Export(2026)]})
    await asyncio.sleep(5.5)
    page = (DOCS / "guides" / "jobs.md").read_text(encoding="utf-8")
    commands = COMMAND.findall("".join(re.findall(r"```shell-session\n(.*?)```", page, re.S)) + DETAILS)
    assert len(commands) == 6
    last = ""
    for _, line, expected in commands:
        output = await casty(system, re.sub(r"d?\d+\.\d+", "".join(re.findall(r"d?\d+\.\d+", last)[:1]), line))
        assert settled(output) == settled(expected)
        last = output
    await asyncio.sleep(1)
    order = await casty(system, "casty actors show order/17")
    assert re.search(r"last = <job \d+\.\d+>\n  error = ApplicationError\('the job was cancelled'\)", order)
    with pytest.raises(
        ActorNotFoundError, match="job classes are: shop:Charge, shop:Export, shop:Mail, shop:Ship"
    ):
        await casty(system, "casty actors jobs Charge")


@pytest.mark.usefixtures("failing_actors")
async def test_show_lists_only_the_jobs_and_dead_letters_of_its_actor(cluster: Cluster) -> None:
    """REPLICA-12."""
    system = await cluster.start(1, setup)
    name_jobs(system)
    system.worker(Charge, charge)
    system.worker(Mail, mail)
    await enqueue(system, 1, Charge(2500), Charge(900), Mail("ann"), *[Ship()] * 101)
    await enqueue(system, 10, Charge(7000), Mail("bob"))
    await asyncio.sleep(5)
    jobs, letters = (await casty(system, "casty actors show order/1")).split("Dead letters:")
    assert "103 jobs:" in jobs
    assert re.search(r"Charge\(cents=2500\)\n +key: order/1\n.*the provider answers 503", jobs)
    assert "shop:Mail, failed, see its dead letter" in jobs
    assert "… and 3 more" in jobs
    assert re.findall(r"Mail\(.*", letters) == ["Mail(to='ann')"]

    await casty(system, "casty actors delete order/10 --yes")
    deleted = await casty(system, "casty actors show order/10")
    assert deleted.startswith("order/10 has no stored state\n")
    assert "Mail(to='bob')" in deleted


@pytest.mark.parametrize(("seconds", "count"), [(1, 200), (2 * UNATTENDED_SECONDS, 2)], ids=["short", "long"])
async def test_a_backlog_needs_attention_only_without_a_worker(
    cluster: Cluster, seconds: float, count: int
) -> None:
    system = await cluster.start(1, setup)
    await enqueue(system, 1, *[Ship(seconds)] * (count + 1))
    await asyncio.sleep(UNATTENDED_SECONDS - 1)
    assert await findings(system) == []
    await asyncio.sleep(1)
    assert await findings(system) == [
        f"shop:Ship has {count + 1} waiting jobs, and no worker has taken one for 60 s. Start a worker."
    ]
    async with cluster.connect() as client:
        name_jobs(client)
        client.worker(Ship, ship, concurrency=1, stop_timeout=seconds)
        await asyncio.sleep(1.5 * UNATTENDED_SECONDS)
        assert await findings(system) == []
    assert await findings(system) == [], "a worker has just reported"
    assert (await jobs(system, "Ship"))["age"] > 2 * UNATTENDED_SECONDS
    await asyncio.sleep(UNATTENDED_SECONDS + 1)
    assert "no worker has taken one" in "".join(await findings(system))


async def test_throttled_queue_needs_attention_only_without_a_worker(cluster: Cluster) -> None:
    """REPLICA-12."""

    async def poll(job: Poll, ctx: JobContext) -> None:
        pass

    system = await cluster.start(1, setup)
    await enqueue(system, 1, Poll(), Poll(), Poll())
    async with cluster.connect() as client:
        name_jobs(client)
        client.worker(Poll, poll)
        await cluster.advance(seconds=2 * UNATTENDED_SECONDS)
        assert await reasons(system, "Poll") == ["rate_limit", "rate_limit"]
        assert "shop:Poll is at its rate limit." in await casty(system, "casty actors jobs")
        assert await findings(system) == []
    await cluster.advance(seconds=300.5 - (await jobs(system, "Poll"))["age"])
    assert await reasons(system, "Poll") == ["rate_limit", "rate_limit"], "workers get a moment to react"
    await cluster.advance(seconds=UNATTENDED_SECONDS)
    assert await reasons(system, "Poll") == ["worker", "worker"]
    assert (await jobs(system, "Poll"))["throttled"] == 0
    assert "no worker has taken one" in "".join(await findings(system))


async def test_key_blocked_by_a_retry_is_not_a_missing_worker(cluster: Cluster) -> None:
    """REPLICA-12."""
    system = await cluster.start(1, setup)
    name_jobs(system)
    system.worker(Export, export)
    await enqueue_with_keys(system, {"\u202e": [Export(1999), Export(2000)]})
    await cluster.advance(seconds=2 * UNATTENDED_SECONDS)
    assert await reasons(system, "Export") == ["backoff", "key"]
    assert await findings(system) == []
    assert (await casty(system, "casty actors jobs shop:Export")).replace("\n", "").isprintable()


async def test_paused_job_blocks_only_its_own_key(cluster: Cluster) -> None:
    """REPLICA-12."""

    def with_carts(system: DistributedActorSystem) -> None:
        setup(system)
        system.replicate("cart", Order)

    system = await cluster.start(1, with_carts)
    await system.ref("cart/1", Order).ask(WithKeys({"shared": [Ship()]}))
    await enqueue_with_keys(system, {"shared": [Ship()], "other": [Ship()]})
    await casty(system, "casty actors pause cart")
    assert await reasons(system, "Ship") == ["pause", "key", "worker"]


async def test_failing_job_is_found_behind_another_keys_backlog(cluster: Cluster) -> None:
    """REPLICA-12."""
    system = await cluster.start(1, setup)
    name_jobs(system)
    system.worker(Export, export)
    await enqueue_with_keys(system, {"large": [Export(2024)] * (OLDEST_MAX + 1), "small": [Export(1999)]})
    await asyncio.sleep(10)
    answer = await jobs(system, "Export")
    assert round(answer["failing"]) == 10
    assert (answer["jobs"][-1]["key"], answer["jobs"][-1]["reason"]) == ("small", "backoff")
    assert (answer["jobs"][-1]["phase"], answer["retrying"]) == ("retrying", 1)


async def test_ten_largest_backlogs_are_listed(cluster: Cluster) -> None:
    """REPLICA-12."""
    system = await cluster.start(1, setup)
    await enqueue_with_keys(system, {f"t{number}": [Ship(), Ship()] for number in range(20)})
    await enqueue_with_keys(system, {"t5": [Ship()] * 10, "zürich": [Ship()] * 30})
    backlogs = (await jobs(system, "Ship"))["backlogs"]
    assert [each["key"] for each in backlogs[:2]] == ["zürich", "t5"]
    assert [each["waiting"] for each in backlogs] == [30, 12, *[2] * 8]


async def test_a_job_that_no_worker_can_read_needs_attention(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("casty.monitoring.jobs.FAILING_SECONDS", 120)

    @dataclass(frozen=True)
    class Other(Job[None]):
        address: str

    system = await cluster.start(1, setup)
    await enqueue(system, 1, Mail("ann"))
    async with cluster.connect() as client:
        client.register_type(Other, "shop:Mail")
        client.worker(Other, lambda job, ctx: None)
        await asyncio.sleep(121)
        assert await findings(system) == ["A job of shop:Mail is still failing after 2 min."]
        (job,) = (await jobs(system, "Mail"))["jobs"]
        assert "has no field 'to'" in job["error"]


@pytest.mark.usefixtures("failing_actors")
async def test_a_failed_job_is_sent_again_with_its_id_or_dropped(cluster: Cluster) -> None:
    ids: list[str] = []

    async def flaky(job: Mail, ctx: JobContext) -> None:
        ids.append(ctx.id)
        if len(ids) <= 2:
            raise RefusedError(EVIL)

    system = await cluster.start(3, setup)
    name_jobs(system)
    system.worker(Mail, flaky)
    await enqueue(system, "\u202e", Mail(EVIL), Mail("bob"))
    await asyncio.sleep(1)
    assert await findings(system) == ["shop:Mail has 2 failed jobs in the dead-letter queue."]
    for command in ("jobs shop:Mail", "outbox"):
        output = await casty(system, f"casty actors {command}")
        assert "Mail(to='bob')" in output
        assert output.replace("\n", "").isprintable()
    first, second = (await jobs(system, "Mail"))["dead_letters"]
    await cluster.kill(await cluster.leader())
    await casty(system, f"casty actors jobs --retry {first['id']}")
    await casty(system, f"casty actors jobs --drop {second['id']}")
    await asyncio.sleep(10)
    assert ids[2:] == [first["job_id"]]
    after = await jobs(system, "Mail")
    assert [after[key] for key in ("jobs", "dead_letters", "dead", "attempts", "failures")] == [[], [], 0, 3, 2]
    assert store_of(cluster.systems[await cluster.leader()]).data.count(b"j") == 0
    for name in (first["id"], first["id"][1:], "nonsense"):
        with pytest.raises(ChangeRefusedError, match="no unfinished job has the id"):
            await casty(system, f"casty actors jobs --cancel {name}")


@pytest.mark.usefixtures("failing_actors")
async def test_a_job_without_a_report_ends_at_its_deadline(cluster: Cluster) -> None:
    """No command can drop the job's deadline. After it, the job awaits a late report but is not in flight."""

    async def work(member: DistributedActorSystem) -> None:
        member.worker(Mail, lambda job, ctx: asyncio.sleep(3600))

    system = await cluster.start(3, setup)
    await cluster.run_on("n1", work)
    await enqueue(system, 1, Mail("ann"))
    await asyncio.sleep(1)
    await cluster.kill("n1")
    (job,) = (await jobs(system, "Mail"))["jobs"]
    assert (job["phase"], job["attempts"]) == ("running", 1)
    (timer,) = json.loads(await casty(system, "casty actors show $jobs/shop:Mail --json"))["timers"]
    for command, why in (
        (f"jobs --drop {job['id']}", "use --cancel"),
        (f"outbox --drop {timer['id']}", "has the id"),
    ):
        with pytest.raises(ChangeRefusedError, match=why):
            await casty(system, f"casty actors {command}")
    await asyncio.sleep(25)
    assert await reasons(system, "Mail") == ["lost_attempt"]
    await cluster.advance(minutes=2)
    after = await jobs(system, "Mail")
    assert [after[key] for key in ("jobs", "age", "failing", "dead")] == [[], 0, 0, 1]
    with pytest.raises(ChangeRefusedError, match="no unfinished job"):
        await casty(system, f"casty actors jobs --cancel {job['id']}")


async def test_cost_of_listing_jobs_does_not_grow_with_the_backlog(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows, decode = list[bytes](), queue_view._decoded

    def count(row: bytes) -> list[Any]:
        rows.append(row)
        return decode(row)

    monkeypatch.setattr(queue_view, "_decoded", count)
    system, costs = await cluster.start(1, setup), set[int]()
    for batch in (1, 2):
        await enqueue(system, 1, *[Ship()] * (OLDEST_MAX + 1))
        rows.clear()
        output = await casty(system, "casty actors jobs shop:Ship")
        await findings(system)
        assert output.endswith(f"… and {batch * (OLDEST_MAX + 1) - OLDEST_MAX} more\n")
        costs.add(len(rows))
    assert len(costs) == 1


@pytest.mark.usefixtures("failing_actors")
async def test_each_member_has_the_metrics_of_jobs(cluster: Cluster) -> None:
    collectors: dict[object, Collector] = {}

    def with_metrics(system: DistributedActorSystem) -> None:
        setup(system)
        collectors[system.node_id] = Collector(system)

    async def scrape_here(system: DistributedActorSystem) -> dict[str, float]:
        return {key.replace("shop:", ""): value for key, value in scrape(collectors[system.node_id]).items()}

    system = await cluster.start(3, with_metrics)
    name_jobs(system)
    system.worker(Charge, charge)
    system.worker(Mail, mail)
    system.worker(Poll, lambda job, ctx: None)
    await enqueue(system, 1, Charge(2500), Charge(1), Mail("ann"), Ship(), Ship())
    await enqueue_with_keys(system, {"acme": [Poll(), Poll()]})
    with pytest.raises(RefusedError):
        await system.ref("order/1", Order).ask("no")
    await asyncio.sleep(20)
    expected = {
        "jobs Ship waiting": 2,
        "jobs Ship running": 0,
        "jobs Charge retrying": 1,
        "jobs Mail dead": 1,
        "job_age_seconds Ship": 20,
        "job_age_seconds Charge": 20,
        "job_age_seconds Mail": 0,
        "job_unattended_seconds Ship": 20,
        "job_unattended_seconds Charge": 0,
        "job_unattended_seconds Poll": 0,
        "job_throttled Poll": 1,
        "job_throttled Ship": 0,
        "job_failing_seconds Ship": 0,
        "job_failing_seconds Charge": 20,
        "job_attempts_total Charge": 2,
        "job_failures_total Charge": 0,
        "job_failures_total Mail": 1,
    }
    samples = {name: await cluster.run_on(name, scrape_here) for name in cluster.systems}
    for sample in samples.values():
        assert {key: round(sample[key]) for key in expected} == expected
        assert "acme" not in "".join(sample), "job keys must not become labels"
    leader = samples[await cluster.leader()]
    assert leader[f"actor_application_errors_total {__name__}.Order"] == 1
    assert leader[f"actor_failures_total {__name__}.Order"] == 1, "only the dead letter of Mail is a failure"
