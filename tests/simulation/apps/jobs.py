"""`Jobs`: a reference model of the accounts' jobs, and workers that produce every possible outcome."""

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, cast

from casty import Client, DistributedActorSystem, Done, Failed, JobContext
from casty.testing.history import History
from tests.simulation.apps.accounts import Charge, Declined, Run, Shipment

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node

type Outcome = Literal["done", "declined", "unsendable", "error", "no end"]

FINAL: tuple[Outcome, ...] = ("done", "declined", "unsendable")
"""The outcomes after which a job is not retried."""
ACTING: tuple[Outcome, ...] = ("done", "unsendable", "error", "no end")
OUTCOMES: tuple[Outcome, ...] = (*FINAL, "done", "done", "declined", "error", "error", "no end")
CONCURRENCY = 4
STEP_SECONDS = 0.25
"""The time between two side effects of a handler."""


@dataclass
class Attempt:
    """One call of a handler."""

    number: int
    began: float
    outcome: Outcome = "no end"


@dataclass
class Record:
    """The model's state for a job that a committed transaction enqueued."""

    job: Charge
    id: str
    account: str
    is_exact: bool
    """Whether attempt counts and deadlines can be checked, which a restore or a clock jump prevents."""
    attempts_max: float = math.inf
    """The attempt limit. Cancellation lowers it, and each attempt that a shutdown stops raises it."""
    is_cancelled: bool = False
    result: Done[Charge] | Failed[Charge] | None = None
    is_orphan: bool = False
    """Whether the job's account closed before the result arrived."""


class Jobs:
    """A reference model of the accounts' jobs.

    Jobs are named by the id of the run that enqueued them, because job ids can repeat after a restore.
    """

    def __init__(self, history: History) -> None:
        self.records: dict[str, Record] = {}
        """The jobs by name, except those that a restore has undone."""
        self.attempts: dict[str, list[Attempt]] = defaultdict(list)
        self.repeated: Counter[str] = Counter()
        """How many jobs were enqueued again after a restore, by the kind of their cause."""
        self._violate = history.violate
        self._committed: dict[str, Record] = {}
        """Every job that was ever committed, by name."""
        self._ids: dict[Hashable, str] = {}
        """The job id that each cause produced, including those from before a restore."""
        self._causes: dict[str, Hashable] = {}
        """The cause of each job in `records`, by job id."""
        self._by_account: dict[str, list[Record]] = defaultdict(list)
        """The jobs that each account has enqueued since it last closed."""
        self._clocks_jump = False

    def clear(self) -> None:
        """Forget the current jobs for a restore. `BankModel` then replays the runs that survive."""
        self.records.clear()
        self._causes.clear()
        self._by_account.clear()

    def record_jump(self, *, is_over: bool) -> None:
        """Record the start or end of a clock jump, during which the store's time may skip past any deadline."""
        self._clocks_jump = not is_over
        for record in self.records.values():
            record.is_exact = False

    # ------------------------------------------------------------------------------------ what the accounts do

    def enqueue(self, run: Run, job: Charge, job_id: str, cause: tuple[Any, ...]) -> None:
        is_new = run.id not in self._committed
        if is_new and cause in self._ids and job_id not in self._causes:
            self.repeated[f"id after a restore: {cause[1][0]}"] += 1
        if (first := self._ids.setdefault(cause, job_id)) != job_id:
            self._violate("the same cause gives the same id", f"{cause} gave {first}, and now {job_id}")
        if (other := self._causes.setdefault(job_id, cause)) != cause:
            self._violate(
                "different causes give different ids", f"{job_id} comes from {other} and from {cause}"
            )
        is_exact = is_new and not self._clocks_jump
        record = Record(job, job_id, run.account, is_exact, job.max_attempts or math.inf)
        self.records[run.id] = self._committed[run.id] = record
        self._by_account[run.account].append(record)

    def cancel(self, name: str) -> None:
        """Record a cancellation, allowing for one attempt that a worker has taken but not yet started."""
        record = self.records[name]
        record.is_cancelled = True
        record.attempts_max = min(record.attempts_max, len(self.attempts[name]) + 1)

    def close(self, account: str) -> None:
        for record in self._by_account.pop(account, ()):
            record.is_orphan = record.result is None

    def end(self, account: str, result: Done[Charge] | Failed[Charge]) -> None:
        record = self.records.get(result.job.run)
        attempts = self.attempts[result.job.run]
        evidence = f"{account} got {result} for {record}, after {attempts}"
        if record is None or record.result is not None or record.is_orphan or record.account != account:
            self._violate("an actor gets one result for each of its jobs", evidence)
            return
        record.result = result
        if (result.job, result.id) != (record.job, record.id):
            self._violate("a result carries its job and id", evidence)
        elif not _is_justified(record, result, attempts):
            self._violate("a result matches an attempt's outcome", evidence)
        elif (
            isinstance(result, Failed)
            and not result.may_have_acted
            and self._had_outcome(result.job.run, *ACTING)
        ):
            self._violate("Failed says whether an attempt may have acted", evidence)

    # ------------------------------------------------------------------------------------- what the workers do

    def begin(self, node: Node, job: Charge, ctx: JobContext) -> Attempt:
        now = node.world.clock.now
        attempts = self.attempts[job.run]
        attempts.append(attempt := Attempt(ctx.attempt, now))
        record = self._committed.get(job.run)
        evidence = f"{node.name} began {ctx} for {record}; all attempts: {attempts}"
        if record is None:
            self._violate("only committed jobs run", evidence)
        elif (job, ctx.id, ctx.actor) != (record.job, record.id, record.account):
            self._violate("an attempt gets its job and id", evidence)
        elif job.run in self.records and record.is_exact:
            if len(attempts) > record.attempts_max:
                self._violate("max_attempts and a cancellation limit the attempts", evidence)
            if any(each.number >= attempt.number for each in attempts[:-1]):
                self._violate("attempt numbers increase", evidence)
            for earlier in attempts[:-1]:
                if earlier.outcome in FINAL and earlier.began > node.world.slow_until:
                    node.violate_if_healthy("does not retry a finished job", evidence, now - earlier.began)
        return attempt

    def record_stopped(self, job: Charge) -> None:
        """Record that a worker stopped an attempt, which does not count toward `max_attempts`."""
        record = self.records.get(job.run)
        if record is not None and not record.is_cancelled:
            record.attempts_max += 1

    def act(self, node: Node, job: Charge) -> None:
        """Check that a handler's side effect does not come after the job's result was delivered."""
        record = self.records.get(job.run)
        if record is not None and record.is_exact and record.result is not None:
            self._violate("no attempt acts after the result", f"{node.name} works on {record}")

    # --------------------------------------------------------------------------------------------- final checks

    @property
    def waiting(self) -> list[Record]:
        """The jobs that must still run, or whose account must still get the result."""
        return [
            record
            for name, record in self.records.items()
            if record.result is None
            and not (record.is_orphan and (record.attempts_max < math.inf or self._had_outcome(name, *FINAL)))
        ]

    def check_dead_letters(self, names: Collection[str]) -> None:
        """Check, after all jobs have finished, that `names` are the jobs that should have a dead letter."""
        for name, record in self.records.items():
            is_harmless = self._had_outcome(name, "done") or (
                record.is_cancelled and not self._had_outcome(name, *ACTING)
            )
            if record.is_orphan and not is_harmless and name not in names:
                self._violate("a failure without an actor is a dead letter", f"{record} has none")
            is_late = isinstance(record.result, Failed) and self._had_outcome(name, "done")
            if name in names and not record.is_orphan and not is_late:
                self._violate("a delivered result is not a dead letter", f"{record} has one")

    def _had_outcome(self, name: str, *outcomes: Outcome) -> bool:
        return any(each.outcome in outcomes for each in self.attempts[name])


def _is_justified(record: Record, result: Done[Charge] | Failed[Charge], attempts: list[Attempt]) -> bool:
    if isinstance(result, Done):
        return any(each.outcome == "done" and each.began == result.result for each in attempts)
    if isinstance(result.error, Declined):
        return any(each.outcome == "declined" for each in attempts)
    return record.attempts_max < math.inf or any(each.outcome == "unsendable" for each in attempts)


def add_workers(system: DistributedActorSystem | Client, node: Node) -> None:
    """Start workers for the accounts' jobs. At shutdown they either wait for attempts or cancel them."""
    stop_timeout = node.process.random.choice((0.0, 5.0))
    for kind in (Charge, Shipment):
        system.worker(kind, partial(_work, node), concurrency=CONCURRENCY, stop_timeout=stop_timeout)


async def _work(node: Node, job: Charge, ctx: JobContext) -> float:
    """Run an attempt with a random outcome. Errors follow the side effects, as if a response were lost."""
    world = node.world
    random = node.process.random
    jobs = node.world.bank.jobs
    attempt = jobs.begin(node, job, ctx)
    outcome = random.choice(OUTCOMES)
    world.counts[f"attempt: {outcome}"] += 1
    world.counts["attempts on light clients"] += node.is_light
    jobs.act(node, job)
    steps = math.inf if outcome == "no end" else random.choice((0, 0, 1, 2))
    while steps > 0:
        try:
            await asyncio.sleep(STEP_SECONDS)
        except asyncio.CancelledError:
            if ctx.is_cancelled:  # rather than timed out
                jobs.record_stopped(job)
            raise
        jobs.act(node, job)
        steps -= 1
    attempt.outcome = outcome
    match outcome:
        case "declined":
            raise Declined(job.run)
        case "error":
            raise ConnectionError("the provider does not answer")
        case "unsendable":
            return cast("float", object())
        case _:
            return attempt.began
