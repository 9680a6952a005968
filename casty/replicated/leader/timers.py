"""`Timers`: on the leader, it runs the timers of all actors in the order of their times (spec REPLICA-14).

A timer that cannot run stays in the store, and holds up nothing. New timers always sort behind it: their times
are not in the past, and their stamps are higher. So a position in the keys is enough to skip it. The
same position skips the timers of paused actors, so the leader looks at each of them once.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice
from math import inf
from typing import Final

from casty.base.sorted_map import end_of
from casty.base.timer import Timer
from casty.log.members.poison_messages import PoisonDetector
from casty.network.node import Node
from casty.raft.types import Millis
from casty.replicated.execution.executor import Executor
from casty.replicated.execution.telemetry import Telemetry
from casty.replicated.leader.admission import Priority
from casty.replicated.leader.delivery import Delivery
from casty.replicated.leader.mixed_versions import MixedVersions
from casty.replicated.leader.pipeline import Pipeline
from casty.replicated.scheduling.scheduler import Kind, Scheduler, SliceObserver
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import DEAD, DUE, TIMERS, Channel, TimerRecord
from casty.replicated.store.state_machine import TIME_BYTES, Writes

LOOK_AHEAD: Final = 32
"""The leader wakes once for so many held timers. It looks at them after each time slice."""


class Timers(Delivery, SliceObserver):
    """A million timers that are not due cost nothing, because it looks only at the first."""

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
        super().__init__(node, pipeline, scheduler, executor, telemetry, crashes, versions)
        self.next_time = inf
        """No timer that can run is due before this time, except those of the present time slice."""
        self._is_next_paused = False
        """Whether `next_time` is that of a held timer."""
        self._start = DUE
        """The timers of all lower due keys wait."""
        self._starts: dict[str, bytes] = {}
        """The same for the keys of one actor, if one of its timers waits."""
        self._skipped: OrderedDict[bytes, None] = OrderedDict()
        """The keys of the timers that wait, in the order of their times."""
        self._alarm = Timer(self._wake)
        scheduler.subscribe(self)

    def pending_state_begins(self) -> None:
        super().pending_state_begins()
        self._skipped.clear()
        self._starts.clear()
        self._start = DUE
        self.next_time = 0
        self._wake()

    def end(self) -> None:
        self._alarm.cancel()

    def overdue_seconds(self, now: Millis) -> float:
        """How long the oldest timer has been due. Only the leader knows it; on other members it is 0."""
        if not self._pipeline.is_ready:
            return 0.0
        skipped = [store_keys.due_time(key) for key in islice(self._skipped, 1)]
        next_time = now if self._is_next_paused else self.next_time or now
        return (now - min(now, next_time, *skipped)) / 1000

    def _tick(self) -> None:
        super()._tick()
        if not self.problems:
            self._starts.clear()
        if self.next_time < inf:  # the clocks may have jumped
            self._wake()

    def _wake(self) -> None:
        if self._pipeline.is_ready:
            self._scheduler.add(Kind.TIMERS, self._run_next)

    def slice_ends(self) -> None:
        if not self._pipeline.is_ready:
            return
        pending, loop = self._pipeline.pending, self._node.loop
        due = pending.data.first(DUE, self._start)
        self._is_next_paused = False
        if pending.pauses and due is not None:
            keys = next(pending.data.parts(due, end_of(DUE)))[0][:LOOK_AHEAD]
            free = pending.pauses.first_free(keys)
            self._is_next_paused = free == len(keys)
            due = keys[min(free, len(keys) - 1)]
        self.next_time = inf if due is None else store_keys.time_of(due[len(DUE) :])
        if self.next_time <= pending.now:
            self._wake()
        else:
            self._alarm.set(loop, None if due is None else loop.time() + (self.next_time - pending.now) / 1000)

    def _run_next(self) -> bool:
        pending = self._pipeline.pending
        due = pending.data.first(DUE, self._start)
        if due is None or store_keys.time_of(due[len(DUE) :]) > pending.now:
            return False
        key = store_keys.timer_key(due)
        if pending.pauses and pending.pauses.holds(store_keys.address_in(key)):
            self._skip_paused(due)
            return True
        if key not in self.problems:
            self._run_timer(key)
        if key in self.problems:
            self._start = due + b"\0"
            self._skipped[key] = None
        return True

    def _skip_paused(self, due: bytes) -> None:
        """Skips this timer, and the held ones that are due and follow it in its leaf of the store."""
        pending = self._pipeline.pending
        keys, _ = next(pending.data.parts(due, DUE + (pending.now + 1).to_bytes(TIME_BYTES)))
        self._start = keys[pending.pauses.first_free(keys) - 1] + b"\0"

    def run_due(self, address: str, time: int) -> bool:
        """Runs the next timer of this actor that was due at that time. Returns False if there is none."""
        key = self._pipeline.pending.data.first(
            store_keys.prefix_of(TIMERS, address), self._starts.get(address, b"")
        )
        if key is None or store_keys.due_time(key) > time or self._pipeline.pending.pauses.holds(address):
            return False
        self._run_timer(key)
        return True

    def _retry(self, waiting: bytes) -> None:
        self._run_timer(waiting)
        if waiting not in self.problems:
            self._skipped.pop(waiting, None)

    def _run_timer(self, key: bytes) -> None:
        pending = self._pipeline.pending
        if (timer := TimerRecord.find(key, pending.data.get)) is None:  # its actor was deleted
            writes = Writes()
            writes.keys[store_keys.due_key(key)] = None
            self._pipeline.commit(writes, Priority.EXEMPT)
            return
        address, consume = timer.address, Writes()
        timer.fire_in(consume, pending.now)
        store_keys.bump_revision(
            consume, address, pending.data.get(store_keys.actor_key(address)), pending.new_revision()
        )
        dead_key = Channel(address, address).prefix(DEAD) + timer.revision  # one that repeats keeps its latest
        if (problem := self._run(address, timer, consume, dead_key, consume)) is not None:
            self._wait(key, problem)
            self._starts[address] = max(self._starts.get(address, b""), key + b"\0")
