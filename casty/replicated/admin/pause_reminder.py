"""Logs a reminder that an operator or a restore has paused replicated actors (ACTOR-90).

The warning repeats while their timers, sent messages or jobs are waiting. A paused cluster serves its clients
and passes its health checks. An embedded application may have neither metrics nor a port for `casty status`, so
its log is the only place where a forgotten pause shows.
"""

from collections.abc import Callable
from itertools import islice
from typing import Final

from casty.base.logs import logger_of
from casty.base.sorted_map import OrderedMap
from casty.base.text import shown
from casty.node.node import Node
from casty.raft.types import Millis
from casty.replicated.jobs.queue_view import StoredQueue
from casty.replicated.leader.pipeline import Pipeline, PipelineObserver
from casty.replicated.store.keys import DUE, DUE_ADDRESS_START, OUTBOX
from casty.replicated.store.pauses import ALL, BY_RESTORE, Pauses
from casty.replicated.store.state_machine import TIME_BYTES

logger = logger_of(__name__)

REMINDER_SECONDS: Final = 60.0
"""How often the leader looks for paused work, and warns if it finds any."""

# Other timers fire and disappear, so those of paused actors collect at the front of the index.
_TIMERS_EXAMINED: Final = 100


class PauseReminder(PipelineObserver):
    """Logs a warning that replicated actors are paused, so that an operator remembers to resume them.

    It warns when this node becomes the leader, and then every minute while timers, messages or jobs wait.
    """

    def __init__(self, node: Node, pipeline: Pipeline, now: Callable[[], Millis]) -> None:
        self._now = now
        self._node = node
        self._pipeline = pipeline
        self._next_check = 0.0
        pipeline.subscribe(self)
        node.on_tick(self._tick)

    def pending_state_begins(self) -> None:
        pauses = self._pipeline.pending.pauses
        if pauses and self._node.log_limiter.allow(("paused", *pauses), "", self._node.loop.time()) is not None:
            self._warn(pauses, [])

    def _tick(self) -> None:
        now = self._node.loop.time()
        if not self._pipeline.is_ready or not self._pipeline.pending.pauses:
            self._next_check = now + REMINDER_SECONDS
        elif now >= self._next_check:
            self._next_check = now + REMINDER_SECONDS
            pending = self._pipeline.pending
            waiting = _waiting_work(pending.data, pending.pauses, self._now())
            if waiting:
                self._warn(pending.pauses, waiting)

    def _warn(self, pauses: Pauses, waiting: list[str]) -> None:
        if ALL in pauses:
            actors = "all replicated actors"
            advice = "run `casty actors resume`, or call `await system.resume_actors()`"
        else:
            actors = f"the actors {', '.join(map(shown, pauses))}"
            advice = "run `casty actors resume NAME`, or call `await system.resume_actors(NAME)`"
        text = f"the timers, sent messages and jobs of {actors} are paused"
        if pauses.get(ALL) == BY_RESTORE:
            text += ", because the cluster was restored from a backup"
        if waiting:
            text += f" (waiting now: {', '.join(waiting)})"
        logger.warning("%s; to resume them, %s", text, advice, extra={"node": self._node.known_as})


def _waiting_work(data: OrderedMap, pauses: Pauses, now: Millis) -> list[str]:
    """Return which of "timers", "sent messages" and "jobs" are waiting because their actors are paused."""
    waiting: list[str] = []
    overdue = islice(data.items(DUE, DUE + now.to_bytes(TIME_BYTES)), _TIMERS_EXAMINED)
    if any(pauses.is_paused(key[DUE_ADDRESS_START:].decode()) for key, _ in overdue):
        waiting.append("timers")
    unpaused_messages = sum(data.count_range(start, stop) for start, stop in pauses.free_ranges(OUTBOX))
    if data.count(OUTBOX) > unpaused_messages:
        waiting.append("sent messages")
    if any(queue.has_paused_jobs(pauses) for queue in StoredQueue.all_in(data)):
        waiting.append("jobs")
    return waiting
