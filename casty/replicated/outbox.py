"""`Outbox`: on the leader, it runs the messages that replicated actors have sent to each other (spec
REPLICA-14).

The channels take turns. A message that cannot run holds up only its own channel.
"""

from __future__ import annotations

from collections import OrderedDict

from casty.base.sorted_map import end_of
from casty.network.node import Node
from casty.replicated import layout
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
        """The channels that may have a message."""
        self._unseen = OUTBOX
        """The channels from this key on may be those of earlier leaders."""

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
        if not self.problems or channel.prefix() not in self.problems:
            self._ready[channel] = None
            self._scheduler.add(Kind.OUTBOX, self._run_next)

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
        if (problem := self._deliver(channel, key, OutboxMessage.decode(data.get(key) or b""))) is not None:
            self.problems[prefix] = problem
        elif data.first(prefix) is not None:
            self._ready[channel] = None
            self._scheduler.add(Kind.OUTBOX, self._run_next)

    def _deliver(self, channel: Channel, key: bytes, sent: OutboxMessage) -> str | None:
        """Returns why the message must wait, or None."""
        consume, dead_key = Writes(), DEAD + key[len(OUTBOX) :]
        consume.keys[key] = None
        if sent.job is None:
            return self._run(channel.receiver, sent, consume, dead_key, None)
        job_key = layout.job_key(channel.receiver, sent.job.stamp)
        is_taken = bool(sent.message) and self._leader.pending.data.get(job_key) is not None
        if not is_taken and sent.job.enqueue is not None:  # the key stays, for the result of a second try
            dead_key = Channel(channel.sender, channel.receiver).prefix(DEAD) + sent.job.stamp
            return self._set_aside(sent._replace(message=sent.job.enqueue), consume, dead_key, sent.job.error)
        consume.keys[job_key] = None
        if is_taken:
            return self._run(channel.receiver, sent, consume, dead_key, consume)
        size = consume.size()
        return self._write(consume, size, self._leader.admission(channel.receiver, consume, size))
