"""`JobQueue`: the built-in replicated actor that holds one class's unfinished jobs (spec JOB-1 to JOB-5).

    enqueue ──▶ waiting ── take ──▶ running ── report, or its deadline ──▶ Done or Failed
                   │                   │
                   └──←── paused ──←───┘

The stored phase "paused" means waiting to retry. Such a job has a timer for its next attempt, and a running
job has one for its deadline. A waiting job needs no timer. If an operator pauses a job's actor, the job keeps
its position in the ready queue, and `take` skips it.

An actor must never receive `Done` or `Failed` while an attempt can still have side effects, because it might
compensate for the job too early. The outcome is therefore withheld until the running attempt is over.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import batched, islice
from operator import attrgetter
from typing import Any, Final, Literal, cast, get_args

from casty.base import platform
from casty.base.text import shown
from casty.errors import ApplicationError, NotPermittedError, SerializationError
from casty.replicated.api.actor import ReplicatedContext
from casty.replicated.api.table import Table
from casty.replicated.execution.context import SystemActor
from casty.replicated.protocol import job_messages
from casty.replicated.protocol.handles import StoredTimer
from casty.replicated.protocol.job_messages import (
    DONE_TYPE,
    FAILED_TYPE,
    MARGIN_SECONDS,
    Attempt,
    Entry,
    Outcome,
    Status,
)
from casty.replicated.store import ids
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import READY_QUEUE_STARTS, DeadLetterRecord, JobEnd, OutboxMessage
from casty.replicated.store.pauses import ALL, Pauses
from casty.replicated.store.state_machine import TIME_BYTES
from casty.values.application_errors import ORIGINAL, describe_encoded_error
from casty.values.packing import (
    check_msgpack,
    decoding_cost,
    decoding_cost_limit,
    pack,
    record_of_packed,
    too_expensive_error,
)

TAKE_MAX: Final = 64
TAKE_BYTES: Final = 256 << 10
"""The maximum number and total size of the jobs handed to a worker in one `take` request.

These limits keep the request fast. The jobs are also limited to half the capacity of a log entry.
"""

SKIP_MAX: Final = 256
"""The maximum number of jobs that one `take` request examines while some actors are paused.

The next request continues where the previous one stopped.
"""

PROBLEM_MAX: Final = 1000
"""The maximum length of an error message that is stored for operators."""

GRACE_SECONDS: Final = 10.0
"""How long a new leader postpones deadlines, because workers could not report during the election."""

UNREADABLE_MILLIS: Final = 5000, 300_000
"""The initial and maximum retry delay for a job that a worker cannot decode. Another version may succeed."""

CANCELLED: Final = "the job was cancelled"

LATE_SECONDS: Final = 7 * 86_400.0
"""How long a failed job is retained if an overdue attempt could still report success."""

type Phase = Literal["waiting", "running", "paused", "failed"]

_OUTCOMES: Final = get_args(Outcome.__value__)


@dataclass(slots=True)
class Progress:
    """The mutable state of a queued job."""

    since: int
    """When the job entered its current phase, as Unix time in milliseconds."""
    enqueued: int
    phase: Phase = "waiting"
    timer: bytes = b""
    serial: int = 0
    attempts: int = 0
    may_have_acted: bool = False
    is_overdue: bool = False
    """Whether any attempt has passed its deadline without a report."""
    problem: str = ""
    """Why the last attempt failed."""
    result: bytes | None = None
    error: bytes | None = None
    """Once `result` or `error` is set, the job is not retried. If both are set, `result` wins."""
    cluster: bytes = b""
    """The first bytes of the cluster id at the time when the job was enqueued.

    A different id means that a backup was restored, so earlier attempts may have been forgotten.
    """


_fields_of: Final = attrgetter(*Progress.__match_args__)


class JobQueue(SystemActor):
    """The built-in actor that queues the jobs of one class. Its key is the job class's wire name.

    Jobs are stored as plain arrays, keyed by revision. The attribute names are part of the storage format,
    and `StoredQueue` reads them directly.
    """

    def __init__(self) -> None:
        self.entries = Table[bytes, list[Any]]()
        self.progress = Table[bytes, list[Any]]()
        self.line = Table[bytes, None]()
        """The ready queue: jobs waiting for a worker, keyed by time and revision."""
        self.counts: dict[Phase, int] = {"waiting": 0, "running": 0, "paused": 0, "failed": 0}
        self.attempts = 0
        self.failures = 0
        self.served = 0
        """When a worker last reported an attempt, as Unix time in milliseconds."""

    @property
    def _now(self) -> int:
        return self.context.view.now

    @property
    def _cluster(self) -> bytes:
        return (self.context.environment.cluster_id() or b"")[:4]

    async def receive(self, msg: list[Any], ctx: ReplicatedContext[list[Any]]) -> None:
        sender = self.context.sender
        match msg:
            case ["take" | "report", *_] if sender is not None and not sender.may_work:
                raise NotPermittedError("a worker needs a certificate with the role worker or member")
            case ["status" | "take" | "report", *_] if ctx.is_new and (queue := self._earlier_queue()):
                ctx.reply(self.context.effects.ask_queue(queue, pack(msg)))
            case ["status"]:
                ctx.reply(list(self._status()))
            case ["enqueue", *jobs] if sender is None:
                for revision, entry in batched(jobs, 2):
                    self._enqueue(revision, entry)
            case ["cancel", bytes(revision)] if sender is None:
                self._cancel(revision)
            case ["due", bytes(revision)] if sender is None:
                self._on_timer(revision)
            case ["take", int(count)] if count >= 0:
                ctx.reply(self._take(min(count, TAKE_MAX)))
            case ["report", bytes(revision), int(serial), str(outcome), bytes(data)] if outcome in _OUTCOMES:
                self._report(revision, serial, cast("Outcome", outcome), data)
            case _:
                raise ValueError(
                    f"a job queue accepts only the operations 'take', 'report' and 'status', not {shown(msg)}"
                )
        if ctx.is_new and not self.entries:
            ctx.stop()

    def _earlier_queue(self) -> str | None:
        """Return the address of the queue, if any, that the job class used before moving to another module."""
        queue = self.context.effects.queue_for(self.context.key)
        self.context.depend_on(job_messages.NAME)  # wake observers when a queue is created
        return None if queue == self.context.address else queue

    def _status(self) -> Status:
        first = next(self._ready_keys(Pauses.of(self.context.view.data)), None)
        waiting = 0
        since = None
        if first is not None:
            waiting = self.counts["waiting"]
            since = store_keys.time_of(first)
        return Status(waiting, self.counts["running"], self.counts["paused"], since, self.attempts)

    def _ready_keys(self, pauses: Pauses) -> Iterator[bytes]:
        """Iterate over the keys of the ready queue, skipping jobs that are already known to be paused."""
        if not pauses:
            return iter(self.line)
        if ALL in pauses:
            return iter(())
        start = self.context.view.data.get(ready_queue_start_key(self.context.address))
        return (ready_key for ready_key, _ in self.line.range(start))

    # ------------------------------------------------------------------------------------------ the phases

    def _leave(self, revision: bytes) -> Progress:
        """Remove a job from its current phase. The caller must then call `_enter` or `_delete`."""
        progress = Progress(*self.progress[revision])
        self.counts[progress.phase] -= 1
        if progress.phase == "waiting":
            del self.line[progress.since.to_bytes(TIME_BYTES) + revision]
        else:
            StoredTimer(progress.timer).cancel()
        return progress

    def _enter(self, revision: bytes, progress: Progress, phase: Phase, seconds: float = 0.0) -> None:
        """Move a job into `phase`. Every phase except "waiting" times out after `seconds`."""
        progress.phase = phase
        progress.since = self._now
        self.counts[phase] += 1
        if phase == "waiting":
            self.line[progress.since.to_bytes(TIME_BYTES) + revision] = None
        else:
            progress.timer = cast("StoredTimer", self.context.send_after(seconds, ["due", revision])).key
        self._save(revision, progress)

    def _save(self, revision: bytes, progress: Progress) -> None:
        self.progress[revision] = list(_fields_of(progress))

    def _delete(self, revision: bytes) -> None:
        del self.entries[revision], self.progress[revision]

    # ---------------------------------------------------------------------------------------- the messages

    def _enqueue(self, revision: bytes, entry: list[Any]) -> None:
        """Add a job to the queue.

        The job may already be present, if an operator retries it while a worker's report is overdue.
        """
        progress = Progress(self._now, self._now, cluster=self._cluster)
        if revision in self.progress:
            earlier = self._leave(revision)
            progress.serial = earlier.serial
            progress.is_overdue = progress.may_have_acted = True
        self.entries[revision] = entry
        self._enter(revision, progress, "waiting")

    def _take(self, count: int) -> list[list[Any]]:
        taken: list[list[Any]] = []
        room = min(TAKE_BYTES, self.context.environment.bytes_max // 2)
        # An upper bound on the store keys that are written for one job's rows and timer.
        key_bytes = 8 * (len(store_keys.actor_key(self.context.address)) + 64)
        pauses = Pauses.of(self.context.view.data)
        skipped = False
        for ready_key in list(islice(self._ready_keys(pauses), SKIP_MAX if pauses else count)):
            revision = ready_key[TIME_BYTES:]
            entry = Entry(*self.entries[revision])
            room -= key_bytes + len(pack([entry, self.progress[revision]]))
            if len(taken) == count or ((taken or skipped) and room < 0):
                break
            if pauses and pauses.is_paused(entry.actor):
                skipped = True
                # Within the current millisecond, another job could still be inserted ahead of this one.
                if store_keys.time_of(ready_key) < self._now:
                    self.context.write(ready_queue_start_key(self.context.address), ready_key + b"\0")
                continue
            progress = self._leave(revision)
            progress.serial += 1
            progress.attempts += 1
            self.attempts += 1
            self._enter(revision, progress, "running", entry.timeout / 1000 + MARGIN_SECONDS)
            taken.append(list(Attempt(revision, progress.serial, progress.attempts, *entry[:4], entry.timeout)))
        return taken

    def _report(self, revision: bytes, serial: int, outcome: Outcome, data: bytes) -> None:
        """Record the outcome of an attempt. Reports can arrive late or more than once."""
        if outcome in ("done", "rejected"):
            check_msgpack(data)  # the bytes are embedded in `Done` or `Failed` without being decoded
            self.context.effects.check_job_size("its result", data)
            if decoding_cost(data, most := decoding_cost_limit(self.context.environment.bytes_max)) > most:
                raise too_expensive_error(most)
        if revision not in self.progress:
            return
        seen = Progress(*self.progress[revision])
        text = data[:PROBLEM_MAX].decode(errors="replace")
        if seen.phase == "failed":
            if outcome == "done":
                self._record_late_success(revision, data)
            return
        if outcome == "done" and seen.result is None:
            seen.result = data
        elif outcome == "rejected":
            seen.error = self._readable(data)
        elif outcome == "lost":
            seen.error = self._error(text)
        is_current = seen.phase == "running" and serial == seen.serial
        if is_current:
            self.served = self._now
            if outcome in ("failed", "unreadable"):
                seen.problem = text
            seen.may_have_acted |= outcome in ("failed", "lost")
            if outcome in ("returned", "unreadable"):
                seen.attempts -= 1  # the handler never started
        self._save(revision, seen)
        if is_current:
            delay = None
            if outcome == "returned":
                delay = 0.0
            elif outcome == "unreadable":
                delay = _backoff(*UNREADABLE_MILLIS, seen.serial - seen.attempts)
            self._continue(revision, delay)
        elif seen.phase != "running" and (seen.result is not None or seen.error is not None):
            self._continue(revision)

    def _cancel(self, revision: bytes) -> None:
        if revision not in self.progress:
            return
        progress = Progress(*self.progress[revision])
        progress.error = progress.error or self._error(CANCELLED)
        self._save(revision, progress)
        if progress.phase in ("waiting", "paused"):
            self._continue(revision)

    def _on_timer(self, revision: bytes) -> None:
        if revision not in self.progress:  # an operator retried this timer's dead letter
            return
        progress = Progress(*self.progress[revision])
        grace = GRACE_SECONDS - (self._now - self.context.view.began) / 1000
        if progress.phase == "failed":
            self._leave(revision)
            self._delete(revision)
        elif progress.phase != "running":
            self._enter(revision, self._leave(revision), "waiting")
        elif grace > 0:
            self._enter(revision, self._leave(revision), "running", grace)
        else:
            progress.problem = "the worker did not report before the deadline"
            progress.may_have_acted = progress.is_overdue = True
            self._save(revision, progress)
            self._continue(revision)

    # ------------------------------------------------------------------------------- retrying and finishing

    def _continue(self, revision: bytes, retry_delay: float | None = None) -> None:
        """Finish a job that has no running attempt, or schedule its next attempt.

        The retry uses exponential backoff unless `retry_delay` is given.
        """
        entry = Entry(*self.entries[revision])
        progress = self._leave(revision)
        if progress.error is None and progress.attempts == entry.max_attempts:
            progress.error = self._error(f"gave up after attempt {progress.attempts}: {progress.problem}")
        if progress.result is not None:
            done = _done(entry, progress.result) if entry.takes_done else b""
            self._notify_actor(entry, done, JobEnd(revision, None, ""))
            self._delete(revision)
        elif progress.error is not None:
            self._fail(revision, entry, progress, progress.error)
        elif retry_delay == 0:
            self._enter(revision, progress, "waiting")
        else:
            delay = retry_delay or _backoff(entry.retry_delay, entry.max_retry_delay, progress.attempts)
            self._enter(revision, progress, "paused", delay)

    def _fail(self, revision: bytes, entry: Entry, progress: Progress, error: bytes) -> None:
        self.failures += 1
        progress.may_have_acted |= progress.cluster != self._cluster
        fields = {"job": entry.job, "error": error, "may_have_acted": pack(progress.may_have_acted)}
        failed = record_of_packed(FAILED_TYPE, fields | {"id": pack(ids.text_of(entry.id))})
        # A job that was canceled before it had any effect needs no dead letter.
        is_void = error == self._error(CANCELLED) and not progress.may_have_acted
        retry_message = None if is_void else job_messages.enqueue((revision, entry))
        end = JobEnd(revision, retry_message, describe_encoded_error(error)[:PROBLEM_MAX])
        self._notify_actor(entry, failed if entry.takes_failed else b"", end)
        if progress.is_overdue:
            self._enter(revision, progress, "failed", LATE_SECONDS)
        else:
            self._delete(revision)

    def _notify_actor(self, entry: Entry, message: bytes, end: JobEnd) -> None:
        sent = OutboxMessage(self.context.view.now, message, entry.context, entry.id, end)
        self.context.send_encoded(entry.actor, sent)

    def _record_late_success(self, revision: bytes, result: bytes) -> None:
        """Store a dead letter for a job that succeeded after its actor had already been sent `Failed`.

        An operator has to resolve the conflict.
        """
        entry = Entry(*self.entries[revision])
        text = (
            "the job succeeded after its actor was told that the job had failed; check the job's side effects"
        )
        letter = DeadLetterRecord(self.context.view.now, _done(entry, result), entry.context, entry.id, text)
        self.context.add_dead_letter(entry.actor, letter)
        self._leave(revision)
        self._delete(revision)

    def _readable(self, error: bytes) -> bytes:
        """Return a worker's error in a form that this node can decode, falling back to its text.

        The error may contain types that only the worker has, and those must not delay `Failed` (ACTOR-77).
        """
        states = self.context.environment.states
        with suppress(SerializationError):
            decoded = states.decode_request(error)
            if isinstance(decoded, ApplicationError):
                if ORIGINAL in vars(decoded):
                    return states.encode(decoded)  # encoding it again marks its class as unknown
                return error
        return self._error(describe_encoded_error(error)[:PROBLEM_MAX])

    def _error(self, text: str) -> bytes:
        return self.context.environment.states.encode(ApplicationError(text))


def ready_queue_start_key(queue: str) -> bytes:
    """Return the store key that records where to start scanning a queue for jobs that are ready.

    All jobs before the recorded position belong to paused actors.
    """
    return READY_QUEUE_STARTS + queue.encode()


def _done(entry: Entry, result: bytes) -> bytes:
    return record_of_packed(DONE_TYPE, {"job": entry.job, "result": result, "id": pack(ids.text_of(entry.id))})


def _backoff(first_millis: int, millis_max: int, attempts: int) -> float:
    """Return the retry delay in seconds: exponential backoff, with jitter to spread out the retries."""
    longest = min(first_millis << min(attempts - 1, 64), millis_max) / 1000
    return longest * platform.current().random.uniform(0.5, 1.0)
