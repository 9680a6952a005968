"""`StoredMessages`: what timers and the outbox have in common. Their messages have no asker (spec REPLICA-14).

Such a message never disappears. It takes effect, or it becomes a dead letter, or it waits and is tried again.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import OrderedDict
from typing import Final

from casty.base.text import shown
from casty.network.node import Node
from casty.replicated.deploys import Deploys
from casty.replicated.executor import Executor
from casty.replicated.layout import DeadLetter, OutboxMessage, Timer
from casty.replicated.leader import NO_GROWTH_SHARE, Leader, LeaderObserver
from casty.replicated.requests import OK
from casty.replicated.scheduler import Kind, Scheduler
from casty.replicated.store import Writes
from casty.replicated.transaction import UnreadableError

RETRIES: Final = 256
"""So many attempts a second may fail again. They then take about 2 % of the leader's time."""


class StoredMessages(LeaderObserver, ABC):
    """The messages of one kind, on the leader."""

    def __init__(
        self, node: Node, leader: Leader, scheduler: Scheduler, executor: Executor, deploys: Deploys
    ) -> None:
        self.problems: OrderedDict[bytes, str] = OrderedDict()
        """Why a timer or a channel waits, by its key or prefix. The one that was tried longest ago is first."""
        self._node = node
        self._leader = leader
        self._scheduler = scheduler
        self._executor = executor
        self._deploys = deploys
        self._retries_left = 0
        leader.subscribe(self)
        node.on_tick(self._tick)

    @abstractmethod
    def _retry(self, waiting: bytes) -> None:
        """Tries again what had this key in `problems`."""

    def _tick(self) -> None:
        if self._leader.is_ready and self.problems:
            self._retries_left = min(RETRIES, len(self.problems))
            self._scheduler.add(Kind.BACKGROUND, self._retry_next)

    def _retry_next(self) -> bool:
        """An attempt that succeeds does not count. So all go on at full speed when the cause is gone."""
        if not self.problems or self._retries_left <= 0:
            return False
        waiting, _ = self.problems.popitem(last=False)
        self._retry(waiting)
        self._retries_left -= waiting in self.problems
        return True

    def _run(self, address: str, stored: Timer | OutboxMessage, consume: Writes, dead_key: bytes) -> str | None:
        """Runs a message. Returns why it must wait, or None. After a hand-over there is no pending state.

        `consume` has the writes that remove the message.
        """
        leader = self._leader
        of_timer = consume if isinstance(stored, Timer) else None  # `receive` may look at its timer
        try:
            result = self._executor.run(
                leader.pending, address, stored.message, stored.context, before=of_timer
            )
        except UnreadableError as error:
            self._deploys.report(address, stored.message, error)
            return str(error)
        status, error_text, writes, sent = result
        if not writes:  # it has failed, or it was a query
            writes = consume
        elif of_timer is None:
            writes.keys |= consume.keys
        size = writes.size()
        if (too_large := leader.too_large(size)) is not None:
            status, error_text = too_large
        if status == OK:
            refusal = leader.admission(writes, size)
        else:
            writes, sent = consume, ()
            writes.keys[dead_key] = self._dead_letter(stored, writes.size() + len(dead_key), error_text)
            size = writes.size()
            if not leader.fits(size):  # the writes of a timer also hold its actor, and its next message
                text = shown(error_text.decode(errors="replace"))
                return f"it has failed, and its dead letter does not fit an entry: {text}"
            refusal = leader.disk_refusal(size, NO_GROWTH_SHARE)
        if refusal is not None:
            return str(refusal)
        leader.make_room(size)
        leader.write(writes, size, sent)
        return None

    def _dead_letter(self, stored: Timer | OutboxMessage, other_bytes: int, error: bytes) -> bytes:
        """Its text is cut if the message almost fills an entry."""
        letter = DeadLetter(self._leader.pending.now, stored.message, stored.context, "")
        room = max(0, self._leader.bytes_max - other_bytes - len(letter.encode()))
        return letter._replace(error=error[:room].decode(errors="ignore")).encode()
