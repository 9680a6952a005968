"""`Outbox`: on the leader, it runs the messages that replicated actors have sent to each other (spec
REPLICA-14).

The channels take turns. A message that cannot run holds up only its own channel.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial

from casty.base.sorted_map import end_of
from casty.errors import CastyError
from casty.network.node import Node
from casty.replicated.deploys import Deploys
from casty.replicated.executor import Executor
from casty.replicated.layout import DEAD, OUTBOX, Channel, OutboxMessage
from casty.replicated.leader import Leader
from casty.replicated.scheduler import Kind, Scheduler
from casty.replicated.store import STAMP_BYTES, Writes
from casty.replicated.stored_messages import StoredMessages


class Outbox(StoredMessages):
    """The channels that have messages."""

    def __init__(
        self, node: Node, leader: Leader, scheduler: Scheduler, executor: Executor, deploys: Deploys
    ) -> None:
        super().__init__(node, leader, scheduler, executor, deploys)
        self._ready: OrderedDict[Channel, None] = OrderedDict()
        """The channels that may have a message for a replicated actor."""
        self._unseen = OUTBOX
        """The channels from this key on may be those of earlier leaders."""
        self._subscribers: list[Callable[[Channel], None]] = []

    def on_ordinary(self, deliver: Callable[[Channel], None]) -> None:
        """Calls the function when a channel to an ordinary actor has a committed message."""
        self._subscribers.append(deliver)

    def pending_state_begins(self) -> None:
        self.problems.clear()
        self._ready.clear()
        self._unseen = OUTBOX
        self._scheduler.add(Kind.BACKGROUND, self._find_next)

    def _find_next(self) -> bool:
        if (key := self._leader.pending.data.first(OUTBOX, self._unseen)) is None:
            return False
        self._unseen = end_of(key[:-STAMP_BYTES])
        self.message_sent(Channel.of(key))
        return True

    def message_sent(self, channel: Channel) -> None:
        if not self._deploys.is_replicated(channel):
            self._leader.when_applied(partial(self._pass_on, channel))
        elif not self.problems or channel.prefix() not in self.problems:
            self._ready[channel] = None
            self._scheduler.add(Kind.OUTBOX, self._run_next)

    def _pass_on(self, channel: Channel, error: CastyError | None) -> None:
        for deliver in self._subscribers if error is None else ():
            deliver(channel)

    def _run_next(self) -> bool:
        if self._ready:
            self._run_first(self._ready.popitem(last=False)[0])
        return bool(self._ready)

    def _retry(self, waiting: bytes) -> None:
        self._run_first(Channel.of(waiting))

    def _run_first(self, channel: Channel) -> None:
        data, prefix = self._leader.pending.data, channel.prefix()
        if (key := data.first(prefix)) is None:
            return
        consume = Writes()
        consume.keys[key] = None
        message = OutboxMessage.decode(data.get(key) or b"")
        if (problem := self._run(channel.receiver, message, consume, DEAD + key[len(OUTBOX) :])) is not None:
            self.problems[prefix] = problem
        elif data.first(prefix) is not None:
            self._ready[channel] = None
            self._scheduler.add(Kind.OUTBOX, self._run_next)
