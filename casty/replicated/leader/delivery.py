"""`Delivery`: what timers and the outbox have in common. Their messages have no asker (spec REPLICA-14).

Such a message never disappears. It takes effect, or it becomes a dead letter, or it waits and is tried again.
One that this version cannot read is tried again only if its actor or the code of a member has changed.

What must never happen: a thousand timers that loop hold up all others for a thousand time limits. So after one
has met the limit, those of its class and type run only among the further attempts, until one has ended in time.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter, OrderedDict
from collections.abc import Sequence
from typing import Final, NamedTuple

from casty.base import platform
from casty.base.addresses import actor_type_of, is_reserved
from casty.base.text import shown
from casty.errors import CastyError, NotExecutedError
from casty.log.members.poison_messages import PoisonDetector, id_of
from casty.network.node import Node
from casty.replicated.execution.executor import Executor
from casty.replicated.execution.telemetry import Telemetry
from casty.replicated.execution.transaction import UnreadableError
from casty.replicated.leader.admission import Priority, priority_of
from casty.replicated.leader.mixed_versions import MixedVersions
from casty.replicated.leader.pipeline import Pipeline, PipelineObserver, WriteTooLargeError
from casty.replicated.protocol.replies import error_text
from casty.replicated.protocol.requests import FAILED, OK, POISON_MESSAGE, TIME_LIMIT, Response
from casty.replicated.scheduling.scheduler import Kind, Scheduler
from casty.replicated.store.keys import ACTORS, Channel, DeadLetterRecord, OutboxMessage, TimerRecord, actor_key
from casty.replicated.store.state_machine import Writes
from casty.wire.member_schema import type_name_of

RETRIES: Final = 256
"""So many attempts a second may fail again. They then take about 2 % of the leader's time."""

MAX_TIMEOUTS: Final = 3
"""A message may meet the time limit so often, because the machine may have paused."""

_MIGRATING: Final = "it must convert the state of another version"


class BlockedUntilChanged(NamedTuple):
    """A problem that lasts until the code changes, or one of `keys` in the store."""

    text: str
    keys: tuple[bytes, ...]


type Problem = str | BlockedUntilChanged
"""Why a message must wait."""


class Delivery(PipelineObserver, ABC):
    """The messages of one kind, on the leader."""

    def __init__(
        self,
        node: Node,
        pipeline: Pipeline,
        scheduler: Scheduler,
        executor: Executor,
        telemetry: Telemetry,
        crashes: PoisonDetector,
        versions: MixedVersions,
    ) -> None:
        self.problems: dict[bytes, str] = {}
        """Why a timer or a channel waits, by its key or prefix."""
        self._to_retry: OrderedDict[bytes, None] = OrderedDict()
        """The keys of `problems` that may be gone. The one that was tried longest ago is first."""
        self._watched: dict[bytes, dict[bytes, None]] = {}
        """The others, by the keys of their `BlockedUntilChanged`."""
        self._code: object = None
        """`MixedVersions.common_code` when these were tried."""
        self._node = node
        self._pipeline = pipeline
        self._scheduler = scheduler
        self._executor = executor
        self._telemetry = telemetry
        self._crashes = crashes
        self._versions = versions
        self._retries_left = 0
        self._is_retrying = False
        self._slow: set[tuple[str, str | None]] = set()
        self._timeouts: Counter[bytes] = Counter()
        """By the ids of the messages. They outlast a change of the leader, which such a message may cause."""
        pipeline.subscribe(self)
        pipeline.store.subscribe(self._store_changed)
        node.on_tick(self._tick)

    @abstractmethod
    def _retry(self, waiting: bytes) -> None:
        """Tries again what had this key in `problems`."""

    def pending_state_begins(self) -> None:
        self.problems.clear()
        self._to_retry.clear()
        self._watched.clear()

    def _wait(self, waiting: bytes, problem: Problem) -> None:
        """Adds an item to `problems`."""
        if isinstance(problem, BlockedUntilChanged):
            self.problems[waiting] = problem.text
            for key in problem.keys:
                self._watched.setdefault(key, {})[waiting] = None
        else:
            self.problems[waiting] = problem
            self._to_retry[waiting] = None

    def _block_until_changed(self, problem: str, consume: Writes, *addresses: str) -> BlockedUntilChanged:
        self._check_version()
        return BlockedUntilChanged(problem, (next(iter(consume.keys)), *map(actor_key, addresses)))

    def _check_version(self) -> None:
        if (code := self._versions.common_code()) != self._code:
            self._code = code
            self._release(list(self._watched))

    def _store_changed(self, writes: Writes | None) -> None:
        if self._watched and writes is not None:
            has_retired = any(start.startswith(ACTORS) for start, _ in writes.ranges)
            self._release(
                [key for key in (self._watched if has_retired else writes.keys) if key in self._watched]
            )

    def _release(self, keys: list[bytes]) -> None:
        for key in keys:
            self._to_retry.update(self._watched.pop(key))

    def _tick(self) -> None:
        if not self.problems:
            self._slow.clear()
            self._watched.clear()
        if self._watched:
            self._check_version()
        if self._pipeline.is_ready and self._to_retry:
            self._retries_left = min(RETRIES, len(self._to_retry))
            self._scheduler.add(Kind.BACKGROUND, self._retry_next)

    def _retry_after_commit(self, error: CastyError | None) -> None:
        """One `kill -9` makes messages wait for their commit. So they must not wait for a tick, too."""
        if error is None:
            self._retries_left += 1
            self._scheduler.add(Kind.BACKGROUND, self._retry_next)

    def _retry_next(self) -> bool:
        """An attempt that succeeds does not count. So all go on at full speed when the cause is gone."""
        if not self._to_retry or self._retries_left <= 0:
            return False
        waiting, _ = self._to_retry.popitem(last=False)
        if self.problems.pop(waiting, None) is None:
            return True
        self._is_retrying = True
        try:
            self._retry(waiting)
        finally:
            self._is_retrying = False
        self._retries_left -= waiting in self.problems
        return True

    def _run(
        self,
        address: str,
        stored: TimerRecord | OutboxMessage,
        consume: Writes,
        dead_key: bytes,
        before: Writes | None,
    ) -> Problem | None:
        """Runs a message. Returns why it must wait, or None. After a hand-over there is no pending state.

        `consume` has the writes that remove the message, its own key first. `receive` may look at `before`.
        """
        pipeline = self._pipeline
        if self._slow and not self._is_retrying and _kind_of(address, stored) in self._slow:
            return "another message of its type has met the time limit"
        if (crashes := self._crashes).are_known:
            number = id_of(actor_type_of(address), address, stored.causation_id)
            is_committed = pipeline.is_committed(next(iter(consume.keys)))
            if delay := crashes.delay(number, is_committed=is_committed):
                if not is_committed:
                    pipeline.when_applied(self._retry_after_commit)
                return delay
        try:
            status, data, effects, sent, _, conversions = self._executor.run(
                pipeline.pending,
                address,
                stored.message,
                stored.context,
                causation_id=stored.causation_id,
                before=before,
            )
        except UnreadableError as unreadable:
            self._versions.report(address, stored.message, unreadable, is_repeated=self._is_retrying)
            if self._versions.common_code() is None:  # a hand-over may become possible at any time
                return str(unreadable)
            return self._block_until_changed(str(unreadable), consume, address, unreadable.address)
        error = "" if status == OK else error_text(Response(status, data))
        if status == FAILED and error.startswith(f"{TIME_LIMIT}:"):
            self._slow.add(_kind_of(address, stored))
            self._timeouts[stored.causation_id] += 1
            if self._timeouts[stored.causation_id] < MAX_TIMEOUTS:
                return error
            if conversions:
                return self._block_until_changed(f"{_MIGRATING}: {error}", consume, address)
        elif self._slow:
            self._slow.discard(_kind_of(address, stored))
        if self._timeouts:
            del self._timeouts[stored.causation_id]
        if status == FAILED and error.startswith(f"{POISON_MESSAGE}:") and isinstance(stored, TimerRecord):
            stored.after(pipeline.pending.now).delete_in(consume)  # one that repeats would end more processes
        if status != OK:
            return self._move_to_dead_letters(stored, consume, dead_key, error)
        # The order matters: if the actor has stopped, it deletes the next occurrence of a repeating timer.
        writes = Writes()
        writes.extend(consume)
        writes.extend(effects)
        try:
            problem = self._try_commit(writes, priority_of(address), sent, pipeline.bytes_max)
        except WriteTooLargeError as too_large:
            if conversions:
                return self._block_until_changed(
                    f"{_MIGRATING}: {error_text(too_large.response)}", consume, address
                )
            return self._move_to_dead_letters(stored, consume, dead_key, error_text(too_large.response))
        if problem is None and self._versions.compatibility.may_differ:
            self._versions.count_run(address, stored.message)
        return problem

    def _move_to_dead_letters(
        self, stored: TimerRecord | OutboxMessage, consume: Writes, dead_key: bytes, error: str
    ) -> str | None:
        """Replaces a message by its dead letter. Returns why it must wait, or None."""
        size = self._pipeline.pending.complete(consume) + len(dead_key)
        consume.keys[dead_key] = self._encode_dead_letter(stored, size, error.encode(errors="replace"))
        try:
            problem = self._try_commit(consume, Priority.FAILURE)
        except WriteTooLargeError:  # the writes also hold the actor of a timer, and its next message
            return f"it has failed, and its dead letter does not fit an entry: {shown(error)}"
        if problem is None:
            receiver, sender = Channel.of(dead_key)  # a failed job counts for its actor, not for its queue
            address = sender if is_reserved(receiver) else receiver
            self._telemetry.report_failure(address, error, stored.context)
            observer = platform.current().failure_observer
            if observer is not None:
                observer.message_failed(address, error)
        return problem

    def _try_commit(
        self, writes: Writes, priority: Priority, sent: Sequence[Channel] = (), max_bytes: int | None = None
    ) -> str | None:
        """Commit the writes and return None, or return why the message must wait for space."""
        try:
            self._pipeline.commit(writes, priority, sent=sent, max_bytes=max_bytes)
        except NotExecutedError as error:
            return str(error)
        return None

    def _encode_dead_letter(self, stored: TimerRecord | OutboxMessage, other_bytes: int, error: bytes) -> bytes:
        """Its text is cut if the message almost fills an entry."""
        letter = DeadLetterRecord(
            self._pipeline.pending.now, stored.message, stored.context, stored.causation_id, ""
        )
        free_bytes = max(0, self._pipeline.bytes_max - other_bytes - len(letter.encode()))
        return letter._replace(error=error[:free_bytes].decode(errors="ignore")).encode()


def _kind_of(address: str, stored: TimerRecord | OutboxMessage) -> tuple[str, str | None]:
    return actor_type_of(address), type_name_of(stored.message)
