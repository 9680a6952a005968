"""Jobs with keys, limits, heartbeats and progress: their actor, their workers and their reference model.

A job holds its slot until it finishes, and a delivery that is not cancelled finishes only after a handler has
returned. The model can therefore check order and limits under any fault without knowing which attempts are
lost: a lost attempt may overlap the key's next job only if another attempt of its job has succeeded.
"""

import asyncio
import math
from collections.abc import Generator
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import casty
from casty import Client, DistributedActorSystem, Done, Failed, JobContext
from casty.replicated.jobs.queue_view import StoredQueue
from casty.replicated.store.ids import text_of
from casty.replicated.store.state_machine import Store

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node
    from tests.simulation.apps.world import World

CONCURRENCY = 3
"""The number of handlers that each of the two workers runs at once."""
HEARTBEAT_TIMEOUT = 3.0
STEP_SECONDS = 0.2
"""How often a handler reports progress, and a threaded one polls for cancellation."""


class Limits(NamedTuple):
    """The attributes of `Delivery` that a deploy changes."""

    concurrency_per_key: int | None
    rate_limit: float

    @property
    def slots(self) -> float:
        return self.concurrency_per_key or math.inf


@dataclass(frozen=True)
class Delivery(casty.Job[None]):
    """A job whose progress is `[attempt, step]`. Its timeout is so long that only heartbeats can recover it."""

    batch: int
    key: str
    position: int
    """The number of jobs ahead of it in its key."""
    timeout: ClassVar[float] = 900.0
    heartbeat_timeout: ClassVar[float | None] = HEARTBEAT_TIMEOUT
    max_attempts: ClassVar[int | None] = None
    max_crashes: ClassVar[int | None] = None
    retry_delay: ClassVar[float] = 0.2
    max_retry_delay: ClassVar[float] = 0.5

    @property
    def name(self) -> str:
        return f"{self.key}{self.position}"


@dataclass(frozen=True)
class GetStates(casty.Query[dict[str, Any]]):
    """Ask for the state and the progress of each job, by name."""


type Message = list[Any] | GetStates | Done[Delivery] | Failed[Delivery]


class Dispatcher(casty.ReplicatedActor[Message]):
    """Owns the jobs of one batch. Its commands are idempotent, so callers can retry them."""

    model: Deliveries
    job_class: type[Delivery]

    def __init__(self) -> None:
        self.handles: dict[str, casty.JobHandle] = {}
        self.results: dict[str, list[Any]] = {}

    async def receive(self, msg: Message, ctx: casty.ReplicatedContext[Message]) -> None:
        match msg:
            case GetStates():
                states = {name: ["open", handle.progress(list)] for name, handle in self.handles.items()}
                ctx.reply(states | self.results)
            case Done():
                self._finish(msg.job, "done")
            case Failed():
                self._finish(msg.job, "may have acted" if msg.may_have_acted else "failed")
            case ["enqueue", int(batch), dict(sizes)]:
                if not self.handles and not self.results:
                    self._enqueue(batch, sizes, ctx)
                ctx.reply(None)
            case ["cancel", list(names), bool(interrupt)]:
                for name in names:
                    if name in self.handles:
                        self.handles[name].cancel(interrupt=interrupt)
                ctx.reply(None)

    def _enqueue(self, batch: int, sizes: dict[str, int], ctx: casty.ReplicatedContext[Message]) -> None:
        for key, size in sizes.items():
            for position in range(size):
                job = self.job_class(batch, key, position)
                handle = ctx.enqueue(job, key=key)
                self.handles[job.name] = handle
                self.model.batches[batch].jobs[handle.id] = job

    def _finish(self, job: Delivery, state: str) -> None:
        self.results[job.name] = [state, self.handles.pop(job.name).progress(list)]


@dataclass(eq=False)
class Attempt:
    """One call of a handler."""

    job: Delivery
    number: int
    began: float
    inherited: list[int] | None
    """The value of `last_progress` when it began."""
    node: Node = field(repr=False)
    is_held: bool
    """Whether the handler keeps running until it is released or cancelled."""
    step: int = 0
    has_ended: bool = False
    has_succeeded: bool = False
    may_be_backed_up: bool = False
    is_forgotten: bool = False
    """Whether a restore has undone its success for certain."""

    @property
    def is_running(self) -> bool:
        return not self.has_ended and not self.node.process.is_over


@dataclass
class Batch:
    """Jobs that one transaction enqueues in an empty queue."""

    address: str
    began: float
    versions: list[Limits]
    """The limits of every worker that may take these jobs."""
    is_held: bool
    """Whether new attempts are held."""
    jobs: dict[str, Delivery] = field(default_factory=dict)
    """The jobs by id."""
    attempts: list[Attempt] = field(default_factory=list)
    restores: int = 0

    @property
    def running(self) -> list[Attempt]:
        return [attempt for attempt in self.attempts if attempt.is_running]

    def release(self) -> None:
        """Let all current and future attempts finish."""
        self.is_held = False
        for attempt in self.attempts:
            attempt.is_held = False


class Deliveries:
    """Checks order, limits and fairness [ACTOR-100], and the rate limit [ACTOR-101]."""

    def __init__(self, world: World) -> None:
        self.limits = Limits(*world.plan.job_limits[0])
        """The limits of any worker that starts now."""
        self.batches: list[Batch] = []
        self.hosts = (world.members[0], world.clients[0])
        """Where the workers run."""
        self._world = world
        self._survivors: list[Node] = []
        """The nodes that outlived a cluster, and may still start and report attempts that they took from it."""

    def record_backup(self) -> None:
        """Let the jobs run ahead of the backup, so that the restore has something to undo."""
        for batch in self.batches:
            batch.release()
            for attempt in batch.attempts:
                attempt.may_be_backed_up = attempt.has_succeeded

    def record_restore(self) -> None:
        self._survivors = [node for node in self._world.programs.values() if not node.process.is_over]
        for batch in self.batches:
            batch.restores += 1
            for attempt in batch.attempts:
                attempt.is_forgotten = not attempt.may_be_backed_up and attempt.node not in self._survivors

    def begin(self, node: Node, job: Delivery, ctx: JobContext) -> Attempt:
        batch = self.batches[job.batch]
        attempt = Attempt(job, ctx.attempt, self._world.clock.now, ctx.last_progress(list), node, batch.is_held)
        batch.attempts.append(attempt)
        self._check_slots(batch, attempt)
        self._check_rate(batch)
        return attempt

    def _check_slots(self, batch: Batch, new: Attempt) -> None:
        unfinished = set(range(new.job.position))
        for attempt in batch.attempts:
            is_known = not attempt.is_forgotten or new.node in self._survivors
            if attempt.job.key == new.job.key and attempt.has_succeeded and is_known:
                unfinished.discard(attempt.job.position)
        if len(unfinished) >= max(limits.slots for limits in batch.versions):
            evidence = f"{new} began before {sorted(unfinished)} finished, with {batch.versions}"
            self._world.violate("a job waits for a slot of its key", evidence)

    def _check_rate(self, batch: Batch) -> None:
        rate = max(limits.rate_limit for limits in batch.versions)
        burst = max(1.0, rate / 10) * (1 + batch.restores)  # a restore may refill the bucket
        # A fault can delay attempts that were taken before a window, unless it starts with the batch.
        in_flight = len(self.hosts) * CONCURRENCY
        windows = [(batch.began, 0), *((attempt.began, in_flight) for attempt in batch.attempts)]
        for start, delayed in windows:
            seconds = self._world.clock.now - start
            count = sum(attempt.began >= start for attempt in batch.attempts)
            if count > burst + math.ceil(rate * seconds) + delayed:
                evidence = f"{count} began in {seconds:.3f} s, with {batch.versions}"
                self._world.violate("attempts respect the rate limit", evidence)

    def check_turns(self, store: Store) -> None:
        """Check in the store that jobs were taken in a fair order. Faults can reorder the handlers."""
        if not self.batches:
            return
        batch = self.batches[-1]
        taken: list[Delivery] = []
        waiting: list[Delivery] = []
        for queue in StoredQueue.all_in(store.data):
            for stored in queue.jobs() if queue.name == "Delivery" else ():
                if job := batch.jobs.get(text_of(stored.entry.id)):
                    (taken if stored.state.serial else waiting).append(job)
        slots = min(limits.slots for limits in batch.versions)
        for job, passed in product(taken, waiting):
            if job.position <= passed.position:
                continue
            if job.key == passed.key:
                self._world.violate("each key is FIFO", f"{job} was taken before {passed}")
            # After a restore, a late report can finish a job without using a turn of its key.
            elif passed.position < slots and not batch.restores:
                self._world.violate("keys take turns", f"{job} was taken before {passed}")


def add_deliveries(system: DistributedActorSystem | Client, node: Node) -> type[Delivery]:
    """Declare this node's version of `Delivery`, and return it."""
    model = node.world.deliveries
    job_class: type[Delivery] = dataclass(frozen=True)(type("Version", (Delivery,), model.limits._asdict()))
    system.register_type(job_class, "Delivery")
    system.register_type(GetStates)
    if node.is_member and isinstance(system, DistributedActorSystem):
        members = {"model": model, "job_class": job_class}
        system.replicate("dispatcher", type("Dispatcher", (Dispatcher,), members))
    return job_class


def add_delivery_worker(node: Node, job_class: type[Delivery]) -> None:
    """Start a worker. One of the two is threaded, and the other is async."""
    is_threaded = node.is_member == node.world.plan.has_threads_on_member
    handler = partial(_deliver_in_thread if is_threaded else _deliver, node)
    node.caller.worker(job_class, handler, concurrency=CONCURRENCY, stop_timeout=0.0)


async def _deliver(node: Node, job: Delivery, ctx: JobContext) -> None:
    with closing(_steps(node, job, ctx)) as steps:
        for _ in steps:
            await asyncio.sleep(STEP_SECONDS)


def _deliver_in_thread(node: Node, job: Delivery, ctx: JobContext) -> None:
    with closing(_steps(node, job, ctx)) as steps:
        for _ in steps:
            node.process.threads.sleep(STEP_SECONDS)
            if ctx.is_cancelled:
                node.world.counts["delivery: thread interrupted"] += 1
                raise InterruptedError


def _steps(node: Node, job: Delivery, ctx: JobContext) -> Generator[None]:
    """Run one attempt, and yield whenever its handler should sleep."""
    random = node.process.random
    attempt = node.world.deliveries.begin(node, job, ctx)
    outcome = "done" if attempt.is_held else random.choice((*["done"] * 6, "error", "retry"))
    steps = random.choice((0, 1, 2))
    try:
        while attempt.is_held or attempt.step < steps:
            attempt.step += 1
            ctx.report_progress([attempt.number, attempt.step])
            yield
    finally:
        attempt.has_ended = True
    node.world.counts[f"delivery: {outcome}"] += 1
    if outcome == "error":
        raise ConnectionError("the receiver did not respond")
    if outcome == "retry":
        raise casty.Retry(after=STEP_SECONDS)
    attempt.has_succeeded = True
