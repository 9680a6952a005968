"""`Versions`: which member can run a message while the members have different code, and the hand-over to it
(spec REPLICA-10)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.sorted_map import SortedMap
from casty.errors import NotExecutedError
from casty.log.host import RaftHost
from casty.log.proposals import START_TICKS
from casty.network.node import Node
from casty.raft.types import NodeId, ServerId
from casty.replicated import layout
from casty.replicated.executor import Executor
from casty.replicated.layout import HAND_OVERS, TIME_BYTES, Call, Channel
from casty.replicated.pending import Ahead
from casty.replicated.store import Run
from casty.replicated.transaction import UnreadableError

logger = logger_of(__name__)

RETURN_MILLIS: Final = 60_000
"""For so long, code that has handed over does not get the leadership back in this way."""


class Versions:
    """Compares a message with what the other members have told of their classes."""

    def __init__(self, node: Node, host: RaftHost, executor: Executor) -> None:
        self._node = node
        self._host = host
        self._executor = executor
        self._compatibility = host.compatibility
        self._log = LimitedLogger(logger, node.log_limiter)
        self._successor: NodeId | None = None

    def is_replicated(self, channel: Channel) -> bool:
        """Whether some member has replicated actors with the receiver's name."""
        name = channel.receiver.partition("/")[0]
        return not channel.node and (name in self._executor.entity_types or self._compatibility.has_class(name))

    def able(self, data: SortedMap, call: Call, error: UnreadableError) -> Callable[[ServerId], bool]:
        """A test whether another member can run what this one cannot."""
        record = data.get(layout.actor_key(call.address))
        attributes = None if record is None else layout.attributes_of(record)
        name, mine = call.address.partition("/")[0], self._compatibility.here

        def can_run(server: ServerId) -> bool:
            schema = self._compatibility.schema_of(server)
            if schema is None or schema == mine:
                return False
            return schema.can_run(name, call.message, attributes, error.row)

        return can_run

    def find_successor(self, ahead: Ahead, call: Call, error: UnreadableError) -> bool:
        """Whether another voter will lead and run the message. `hand_over` must follow after the next batch.

        Raises NotExecutedError while this program may be about to declare its first class.
        """
        can_run = self.able(ahead.data, call, error)

        def is_welcome(server: ServerId) -> bool:
            last = ahead.data.get(_key_of(self._compatibility.checksum_of(server)))
            return (last is None or ahead.now - layout.time_of(last) >= RETURN_MILLIS) and can_run(server)

        health = self._host.health
        successor = health.successor(is_welcome, only_current=True)
        if successor is None:
            if health.ticks < START_TICKS and not self._host.applier.machines.is_active:
                raise NotExecutedError(f"the leader, {self._node.known_as}, has just started: {error}")
            return False
        if self._successor is None and not health.is_handing_over:
            self._successor = successor
            key = _key_of(self._compatibility.checksum())
            ahead.add(Run([], writes=[[key, ahead.now.to_bytes(TIME_BYTES)]]))
            text = f"{self._node.known_as} lets {successor} lead, whose version can run this: {error}"
            self._log.info(text, key=("hand over", successor), actor=call.address)
        return True

    def report(self, ahead: Ahead, call: Call, error: UnreadableError) -> None:
        """Reports a stored message that cannot run here."""
        try:
            if self.find_successor(ahead, call, error):
                return
        except NotExecutedError:
            return
        text = f"messages or timers for {call.address} wait, see `casty actors outbox`: {error}"
        key = ("unreadable", call.address.partition("/")[0], error.kind)
        self._log.error(text, key=key, actor=call.address)

    def hand_over(self) -> None:
        """Begins the transfer that `find_successor` has chosen."""
        if self._successor is not None:
            successor, self._successor = self._successor, None
            self._host.health.transfer(successor)


def _key_of(checksum: int) -> bytes:
    return HAND_OVERS + checksum.to_bytes(4)
