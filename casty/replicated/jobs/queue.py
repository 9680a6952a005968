"""`JobQueue`, the built-in replicated actor that has all open jobs of one class (spec JOB-1 to JOB-5).

    enqueue ──▶ waiting ── take ──▶ running ── report, or its deadline ──▶ Done or Failed
                   │                   │
                   └──←── paused ──←───┘

A running job has a timer for its deadline, and a paused one for its next attempt. A waiting job is only two
rows. A waiting job of an actor that an operator has paused is held: it keeps its place, and `take` skips it.

What must never happen: the actor gets `Done` or `Failed` while an attempt may still act. It would undo the job
too early. So an outcome waits until the running attempt has ended.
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
"""One `take` ends at so many jobs or bytes, or at half an entry. So it is short, and it always fits."""

SKIP_MAX: Final = 256
"""One `take` looks at so many jobs while a name is paused. The next one goes on behind the held ones."""

PROBLEM_MAX: Final = 1000
"""Operators see so many characters of an error."""

GRACE_SECONDS: Final = 10.0
"""A new leader lets no deadline pass for so long, because the workers could not report without a leader."""

UNREADABLE_MILLIS: Final = 5000, 300_000
"""The first and the longest pause of a job that a worker cannot read. Another version may take it then."""

CANCELLED: Final = "the job was cancelled"

LATE_SECONDS: Final = 7 * 86_400.0
"""A job that has failed stays so long if one of its attempts may still report a success."""

type Phase = Literal["waiting", "running", "paused", "failed"]

_OUTCOMES: Final = get_args(Outcome.__value__)


@dataclass(slots=True)
class Progress:
    """What changes about a job."""

    since: int
    """When it has entered its phase, in milliseconds."""
    enqueued: int
    phase: Phase = "waiting"
    timer: bytes = b""
    serial: int = 0
    attempts: int = 0
    may_have_acted: bool = False
    is_overdue: bool = False
    """An attempt has passed its deadline without a report."""
    problem: str = ""
    """Why the last attempt has failed."""
    result: bytes | None = None
    error: bytes | None = None
    """With a result or an error, there is no further attempt. A result wins."""
    cluster: bytes = b""
    """The start of the cluster's id when it was enqueued. A restore changes the id, and forgets attempts."""


_fields_of: Final = attrgetter(*Progress.__match_args__)


class JobQueue(SystemActor):
    """Its key is the name of the class. Its rows are plain arrays, by the stamps of the jobs."""

    def __init__(self) -> None:
        self.entries = Table[bytes, list[Any]]()
        self.progress = Table[bytes, list[Any]]()
        self.line = Table[bytes, None]()
        """The jobs that wait, by the time and the stamp."""
        self.counts: dict[Phase, int] = {"waiting": 0, "running": 0, "paused": 0, "failed": 0}
        self.attempts = 0
        self.failures = 0
        self.served = 0
        """When a worker has last reported an attempt, in milliseconds. `StoredQueue` reads all of these."""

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
                raise ValueError(f"a job queue takes take, report and status, not {shown(msg)}")
        if ctx.is_new and not self.entries:
            ctx.stop()

    def _earlier_queue(self) -> str | None:
        """The queue that this class has under its name in another version."""
        queue = self.context.effects.queue_for(self.context.key)
        self.context.depend_on(job_messages.NAME)  # so an observer looks again, if there is none yet
        return None if queue == self.context.address else queue

    def _status(self) -> Status:
        first = next(self._ready_keys(Pauses.of(self.context.view.data)), None)
        waiting, since = (0, None) if first is None else (self.counts["waiting"], store_keys.time_of(first))
        return Status(waiting, self.counts["running"], self.counts["paused"], since, self.attempts)

    def _ready_keys(self, pauses: Pauses) -> Iterator[bytes]:
        """The places in the line, without those that are known to be held."""
        if not pauses:
            return iter(self.line)
        if ALL in pauses:
            return iter(())
        start = self.context.view.data.get(ready_queue_start_key(self.context.address))
        return (ready_key for ready_key, _ in self.line.range(start))

    # ------------------------------------------------------------------------------------------ the phases

    def _leave(self, revision: bytes) -> Progress:
        """Takes a job out of its phase. `_enter` or `_delete` follows."""
        progress = Progress(*self.progress[revision])
        self.counts[progress.phase] -= 1
        if progress.phase == "waiting":
            del self.line[progress.since.to_bytes(TIME_BYTES) + revision]
        else:
            StoredTimer(progress.timer).cancel()
        return progress

    def _enter(self, revision: bytes, progress: Progress, phase: Phase, seconds: float = 0.0) -> None:
        """All phases but the first end after `seconds`."""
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
        """An operator may send a job again while it still waits for a late report."""
        progress = Progress(self._now, self._now, cluster=self._cluster)
        if revision in self.progress:
            earlier = self._leave(revision)
            progress.serial = earlier.serial
            progress.is_overdue = progress.may_have_acted = True
        self.entries[revision] = entry
        self._enter(revision, progress, "waiting")

    def _take(self, count: int) -> list[list[Any]]:
        taken, room = list[list[Any]](), min(TAKE_BYTES, self.context.environment.bytes_max // 2)
        key_bytes = 8 * (
            len(store_keys.actor_key(self.context.address)) + 64
        )  # of the rows and the timer of one job
        pauses, skipped = Pauses.of(self.context.view.data), False
        for ready_key in list(islice(self._ready_keys(pauses), SKIP_MAX if pauses else count)):
            revision = ready_key[TIME_BYTES:]
            entry = Entry(*self.entries[revision])
            room -= key_bytes + len(pack([entry, self.progress[revision]]))
            if len(taken) == count or ((taken or skipped) and room < 0):
                break
            if pauses and pauses.holds(entry.actor):
                skipped = True
                if (
                    store_keys.time_of(ready_key) < self._now
                ):  # another job may still get a place before a newer one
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
        """A report may come late, and more than once."""
        if outcome in ("done", "rejected"):
            check_msgpack(data)  # it becomes a part of a message
            self.context.effects.check_job_size("its result", data)
            if decoding_cost(data, most := decoding_cost_limit(self.context.environment.bytes_max)) > most:
                raise too_expensive_error(most)
        if revision not in self.progress:
            return
        seen, text = Progress(*self.progress[revision]), data[:PROBLEM_MAX].decode(errors="replace")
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
            seen.problem = text if outcome in ("failed", "unreadable") else seen.problem
            seen.may_have_acted |= outcome in ("failed", "lost")
            seen.attempts -= outcome in ("returned", "unreadable")
        self._save(revision, seen)
        if is_current:
            unread = (
                _backoff(*UNREADABLE_MILLIS, seen.serial - seen.attempts) if outcome == "unreadable" else None
            )
            self._continue(revision, 0.0 if outcome == "returned" else unread)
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
        if revision not in self.progress:  # an operator has sent the dead letter of this timer again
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
            progress.problem = "its worker has not reported until the deadline"
            progress.may_have_acted = progress.is_overdue = True
            self._save(revision, progress)
            self._continue(revision)

    # --------------------------------------------------------------------------------------------- the end

    def _continue(self, revision: bytes, retry_delay: float | None = None) -> None:
        """Ends a job that no attempt works on, or prepares the next attempt. By default the pause grows."""
        entry, progress = Entry(*self.entries[revision]), self._leave(revision)
        if progress.error is None and progress.attempts == entry.max_attempts:
            progress.error = self._error(f"attempt {progress.attempts} was the last: {progress.problem}")
        if progress.result is not None:
            done = _done(entry, progress.result) if entry.takes_done else b""
            self._notify_actor(entry, done, JobEnd(revision, None, ""))
            self._delete(revision)
        elif progress.error is not None:
            self._fail(revision, entry, progress, progress.error)
        elif retry_delay == 0:
            self._enter(revision, progress, "waiting")
        else:
            self._enter(
                revision,
                progress,
                "paused",
                retry_delay or _backoff(entry.retry_delay, entry.max_retry_delay, progress.attempts),
            )

    def _fail(self, revision: bytes, entry: Entry, progress: Progress, error: bytes) -> None:
        self.failures += 1
        progress.may_have_acted |= progress.cluster != self._cluster
        fields = {"job": entry.job, "error": error, "may_have_acted": pack(progress.may_have_acted)}
        failed = record_of_packed(FAILED_TYPE, fields | {"id": pack(ids.text_of(entry.id))})
        is_void = error == self._error(CANCELLED) and not progress.may_have_acted  # so it needs no operator
        end = JobEnd(
            revision,
            None if is_void else job_messages.enqueue((revision, entry)),
            describe_encoded_error(error)[:PROBLEM_MAX],
        )
        self._notify_actor(entry, failed if entry.takes_failed else b"", end)
        if progress.is_overdue:
            self._enter(revision, progress, "failed", LATE_SECONDS)
        else:
            self._delete(revision)

    def _notify_actor(self, entry: Entry, message: bytes, end: JobEnd) -> None:
        sent = OutboxMessage(self.context.view.now, message, entry.context, entry.id, end)
        self.context.send_encoded(entry.actor, sent)

    def _record_late_success(self, revision: bytes, result: bytes) -> None:
        """The actor has got `Failed`, so an operator must decide."""
        entry = Entry(*self.entries[revision])
        text = "the job has succeeded after its actor was told that it had failed"
        letter = DeadLetterRecord(self.context.view.now, _done(entry, result), entry.context, entry.id, text)
        self.context.add_dead_letter(entry.actor, letter)
        self._leave(revision)
        self._delete(revision)

    def _readable(self, error: bytes) -> bytes:
        """An error may hold any value of the worker. Its `Failed` must not wait for a deploy (ACTOR-77)."""
        states = self.context.environment.states
        with suppress(SerializationError):
            if isinstance(decoded := states.decode_request(error), ApplicationError):
                return states.encode(decoded) if ORIGINAL in vars(decoded) else error  # marks an unknown class
        return self._error(describe_encoded_error(error)[:PROBLEM_MAX])

    def _error(self, text: str) -> bytes:
        return self.context.environment.states.encode(ApplicationError(text))


def ready_queue_start_key(queue: str) -> bytes:
    """Its value is a place in the line of that queue. All jobs before it are held."""
    return READY_QUEUE_STARTS + queue.encode()


def _done(entry: Entry, result: bytes) -> bytes:
    return record_of_packed(DONE_TYPE, {"job": entry.job, "result": result, "id": pack(ids.text_of(entry.id))})


def _backoff(first_millis: int, millis_max: int, attempts: int) -> float:
    """The seconds after so many attempts. They differ, so jobs that have failed together do not return so."""
    longest = min(first_millis << min(attempts - 1, 64), millis_max) / 1000
    return longest * platform.current().random.uniform(0.5, 1.0)
