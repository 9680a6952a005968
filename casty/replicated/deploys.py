"""`Deploys`: which member can run a message while the members have different code, and the hand-over to it
(spec REPLICA-10). It also deletes the actors that a new version has retired."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.sorted_map import SortedMap, end_of
from casty.errors import NotExecutedError
from casty.log.host import RaftHost
from casty.network.node import Node
from casty.raft.types import ServerId
from casty.replicated import layout
from casty.replicated.changes import index
from casty.replicated.executor import Executor
from casty.replicated.layout import (
    ACTORS,
    CHANGES,
    HAND_OVERS,
    IDEMPOTENCY,
    JOBS,
    KEPT,
    REPEATING,
    ROWS,
    TIMERS,
    Attributes,
)
from casty.replicated.leader import Leader
from casty.replicated.own_types import OWN_TYPES
from casty.replicated.pending import PendingState
from casty.replicated.store import TIME_BYTES
from casty.replicated.transaction import UnreadableError
from casty.values.application_errors import ERROR_TYPE
from casty.wire.member_schema import AnyFields, Fields, Schema, Shape, first_unreadable, type_name_of

logger = logger_of(__name__)

RETURN_MILLIS: Final = 60_000
"""For so long, code that has handed over does not get the leadership back in this way."""

START_TICKS = 2
"""So long after its start, a program may be about to give its node the first class."""


class Deploys:
    """Compares a message with what the other members have told of their classes."""

    def __init__(self, node: Node, host: RaftHost, leader: Leader, executor: Executor) -> None:
        self.retired: set[str] = set()
        """The names whose actors this version deletes."""
        self._node = node
        self._host = host
        self._leader = leader
        self._executor = executor
        self._compatibility = host.compatibility
        self._log = LimitedLogger(logger, node.log_limiter)
        node.on_tick(self._delete_retired)

    def _others_have(self, name: str) -> bool:
        return any(told is not None and name in told.classes for told in self._compatibility.members.values())

    def able(
        self, data: SortedMap, address: str, message: bytes, error: UnreadableError
    ) -> Callable[[ServerId], bool]:
        """A test whether another member can run what this one cannot."""
        mine = self._compatibility.here
        needs: dict[str, tuple[bytes | None, bytes | None]] = {error.address: (None, error.row)}
        needs[address] = message, error.row if error.address == address else None
        records = {each: data.get(layout.actor_key(each)) for each in needs}
        states = {
            each: None if record is None else layout.attributes_of(record) for each, record in records.items()
        }

        def is_able(server: ServerId) -> bool:
            schema = self._compatibility.schema_of(server)
            return (
                schema is not None
                and schema != mine
                and all(
                    can_run(schema, each.partition("/")[0], sent, states[each], row)
                    for each, (sent, row) in needs.items()
                )
            )

        return is_able

    def hand_over_for(self, address: str, message: bytes, error: UnreadableError) -> bool:
        """Lets a voter lead that can run the message, if there is one. There is no pending state afterwards.

        Raises NotExecutedError while this program may be about to declare its first class.
        """
        pending, health = self._leader.pending, self._host.health
        is_able = self.able(pending.data, address, message, error)

        def is_welcome(server: ServerId) -> bool:
            last = pending.data.get(_key_of(self._compatibility.checksum_of(server)))
            return (last is None or pending.now - layout.time_of(last) >= RETURN_MILLIS) and is_able(server)

        if (successor := health.successor(is_welcome, only_current=True)) is None:
            if health.ticks < START_TICKS and not self._host.applier.is_active:
                raise NotExecutedError(f"the leader, {self._node.known_as}, has just started: {error}")
            return False
        text = f"{self._node.known_as} lets {successor} lead, whose version can run this: {error}"
        self._log.info(text, key=("hand over", successor), actor=address)
        self._leader.make_room(0)
        pending.set(_key_of(self._compatibility.checksum()), pending.now.to_bytes(TIME_BYTES))
        self._leader.hand_over(successor)
        return True

    def report(self, address: str, message: bytes, error: UnreadableError) -> None:
        """Hands over for a stored message that cannot run here, or else logs it."""
        try:
            if self.hand_over_for(address, message, error):
                return
        except NotExecutedError:
            return
        text = f"messages or timers for {address} wait, see `casty actors outbox`: {error}"
        self._log.error(text, key=("unreadable", address.partition("/")[0], error.kind), actor=address)

    def retire(self, name: str) -> None:
        """Deletes the actors with this name, when no member may have their class."""
        self.retired.add(name)

    def _delete_retired(self) -> None:
        if self._leader.is_ready and self._compatibility.knows_all:
            data = self._leader.pending.data
            for name in sorted(self.retired):
                key = layout.actor_key(name)
                is_stored = data.get(key) or data.first(key + b"/") or data.get(index.switch_key(name))
                if is_stored and not self._others_have(name):
                    self._leader.change(partial(_delete_actors, name))


def _delete_actors(name: str, pending: PendingState) -> None:
    pending.set(layout.actor_key(name), None)
    pending.set(index.switch_key(name), None)
    pending.set(index.last_change_key(name), None)
    pending.indexed.discard(name.encode())
    for space in (ACTORS, ROWS, TIMERS, REPEATING, JOBS, IDEMPOTENCY, CHANGES):
        for end in (b"/", b"\0"):
            prefix = space + name.encode() + end
            pending.delete_range(prefix, end_of(prefix))


def _key_of(checksum: int) -> bytes:
    return HAND_OVERS + checksum.to_bytes(4)


def can_run(
    schema: Schema, name: str, message: bytes | None, attributes: Attributes | None, row: bytes | None
) -> bool:
    """Whether a member can run this message for an actor with these attributes, and read this row.

    It says yes where the schema leaves that open: a missing field may have a default.
    """
    actor = schema.classes.get(name)
    if actor is None or (
        attributes and not actor.migrates and layout.looks_renamed(attributes, actor.attributes)
    ):
        return False
    types: dict[str, Shape | AnyFields] = dict.fromkeys((*OWN_TYPES, ERROR_TYPE), AnyFields())
    for kind, shape in (schema.types or {}).items():
        lenient = Fields(frozenset(), shape.needed | shape.others) if isinstance(shape, Fields) else shape
        types[kind] = AnyFields() if kind in schema.migrating else lenient
    known = [value for key, value in (attributes or {}).items() if key.removesuffix(KEPT) in actor.attributes]
    values = [value for value in (message, row, *known) if isinstance(value, bytes)]
    try:
        is_taken = actor.messages is None or message is None or type_name_of(message) in (None, *actor.messages)
        return is_taken and (
            schema.types is None or not any(first_unreadable(each, types, schema.members) for each in values)
        )
    except Exception:  # a client may send any bytes
        return False
