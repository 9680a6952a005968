"""`Executor` runs the user's code for one message or query, and returns the result as bytes."""

from __future__ import annotations

import contextvars
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from time import perf_counter
from typing import Any, Final, NamedTuple

from casty.base.exceptions import safe_exception, text_of
from casty.base.logs import logger_of
from casty.base.sorted_map import SortedMap
from casty.errors import SerializationError
from casty.raft.types import Millis
from casty.replicated import layout
from casty.replicated.actor import ReplicatedActor, is_query
from casty.replicated.actor_class import EntityType
from casty.replicated.layout import Call, Channel, Letter
from casty.replicated.sessions import NOTHING, Response, Status
from casty.replicated.store import Write, version_of
from casty.replicated.transaction import Environment, StoredTimer, Transaction, UnreadableError, current
from casty.runtime.meter import Meter
from casty.runtime.no_await import run_without_await
from casty.runtime.tracing import Tracing
from casty.values.dataclass_codec import DataclassCodec
from casty.values.types import CommonTypes
from casty.values.value_codec import ValueCodec
from casty.wire.member_schema import TIMER_TYPE

logger = logger_of(__name__)

LARGE_BYTES: Final = 8192
"""Attributes of more bytes make each message slow, so the log warns."""

TEXT_MAX: Final = 10_000
"""Characters of an error that its response holds."""

NOT_FOUND: Final = "$ActorNotFoundError"
OVERLOADED: Final = "$OverloadedError"
"""The types of two failures that are not the actor's own (spec REPLICA-1)."""

_TIMER_CODEC: Final = DataclassCodec(StoredTimer, TIMER_TYPE)
_give_context: Final = vars(ReplicatedActor)["context"].__set__


class StateTypes(CommonTypes):
    """The types in stored states: those that all members have, and timers."""

    def codec_named(self, name: str) -> Any:
        return _TIMER_CODEC if name == TIMER_TYPE else super().codec_named(name)

    codec_sent_as = codec_named

    def codec_for(self, cls: type) -> Any:
        return _TIMER_CODEC if cls is StoredTimer else super().codec_for(cls)


class Result(NamedTuple):
    """What a message has done; see `Run`."""

    actor: bytes
    read: bytes
    response: Response
    record: bytes | None = None
    writes: tuple[Write, ...] | list[Write] = ()
    sent: tuple[Channel, ...] = ()


def failure(kind: str, text: str) -> Response:
    """The response for an error: its type and its text, as ActorFailedError shows them."""
    return Response(Status.FAILED, (f"{kind}: {text[:TEXT_MAX]}" if text else kind).encode(errors="replace"))


def encode_context(tracing: Tracing | None, codec: ValueCodec) -> bytes | None:
    """The caller's variables that travel; None if there are none. Those that cannot be sent are left out."""
    headers = tracing.headers() if tracing is not None else None
    if not headers:
        return None
    for name, value in list(headers.items()):
        try:
            codec.encode(value)
        except SerializationError as error:
            logger.debug("the context variable %s is left out: %s", name, error)
            del headers[name]
    return codec.encode(headers)


class Executor:
    """The classes of replicated actors that this node has."""

    def __init__(
        self, states: ValueCodec, messages: ValueCodec, replies: ValueCodec, tracing: Tracing | None = None
    ) -> None:
        """The codecs are those of `Environment`."""
        self.entity_types: dict[str, EntityType] = {}
        self.environment = Environment(
            self.entity_types, states, messages, replies, partial(encode_context, tracing, replies)
        )
        self.on_error: Callable[[str, object, BaseException], None] = lambda address, message, error: None
        """Called when `receive` has failed."""
        self.meter: Meter | None = None
        self._tracing = tracing
        self._variables = contextvars.Context()
        self._large: set[str] = set()
        self.adopt_context()

    def add(self, name: str, kind: type[ReplicatedActor[Any]], arguments: Mapping[str, object]) -> EntityType:
        """Adds a class. Raises the errors of `EntityType`."""
        added = self.entity_types[name] = EntityType(name, kind, arguments, self.environment.states)
        return added

    def adopt_context(self) -> None:
        """Lets each `receive` begin with the caller's context variables, except for those that travel."""
        travelling = self._tracing.variables if self._tracing is not None else ()
        self._variables = contextvars.Context()
        for variable, value in contextvars.copy_context().items():
            if variable not in travelling:
                self._variables.run(variable.set, value)

    def in_context[T](self, context: bytes | None, function: Callable[..., T], *arguments: object) -> T:
        """Calls a function with the variables that came with a message. Its own changes do not stay."""
        variables = self._variables.copy()
        if context is not None and self._tracing is not None:
            try:
                headers: Any = self.environment.replies.decode(context)
                for variable in self._tracing.variables:
                    if variable.name in headers:
                        variables.run(variable.set, headers[variable.name])
            except (SerializationError, TypeError) as error:  # a trace must never cost a message
                logger.debug("the context of a message is left out: %s", error)
        return variables.run(function, *arguments)

    def run(
        self,
        data: SortedMap,
        call: Call,
        now: Millis,
        stamps: Iterator[bytes] | None,
        timer: tuple[bytes, Letter] | None = None,
    ) -> Result:
        """Runs a message; without `stamps`, a query. `timer` is the one that has sent it.

        Raises UnreadableError. Every other failure is a response, and its result changes nothing.
        """
        transaction = Transaction(self.environment, data, call.address, now, stamps)
        if timer is not None:
            transaction.fire_timer(*timer)
        if self.meter is None or (entity_type := self.entity_types.get(transaction.name)) is None:
            return self.in_context(call.context, self._run, transaction, call.message)
        totals, began = self.meter.totals[entity_type.kind], perf_counter()
        result = self.in_context(call.context, self._run, transaction, call.message)
        totals.seconds += perf_counter() - began
        totals.messages += 1
        totals.failures += result.response.status is Status.FAILED
        return result

    def check(self, data: SortedMap, address: str, message: bytes | None) -> None:
        """Reads a message for an actor of a known class; without a message, the actor itself. `receive` does
        not run. Raises UnreadableError, and the errors of `Transaction.check`."""
        transaction = Transaction(self.environment, data, address, Millis(0), None)
        token = current.set(transaction)
        try:
            if message is None:
                transaction.check(self.entity_types[transaction.name])
            else:
                self._decode(transaction, message)
        finally:
            current.reset(token)

    def _run(self, transaction: Transaction, data: bytes) -> Result:
        current.set(transaction)
        entity_type, message = self._decode(transaction, data)
        read = version_of(transaction.record)
        try:
            if is_query(message):
                transaction.stamps = None
            elif transaction.stamps is None:
                raise TypeError(f"{type(message).__qualname__} is no Query in this version")
            actor = transaction.load(entity_type)
            _give_context(actor, transaction)
            if self._tracing is None:
                run_without_await(actor.receive(message, transaction))
            else:
                with self._tracing.around("receive", transaction.self_ref, message):
                    run_without_await(actor.receive(message, transaction))
            record, writes = (None, []) if transaction.stamps is None else transaction.save(entity_type, actor)
        except (UnreadableError, KeyboardInterrupt):
            raise
        except BaseException as raised:  # also SystemExit: a timer would end one leader after the other
            if transaction.unreadable is not None:
                raise transaction.unreadable from None
            error = safe_exception(raised)
            self.on_error(transaction.address, message, error)
            return Result(transaction.actor_key, read, failure(type(error).__name__, text_of(error)))
        if transaction.unreadable is not None:
            raise transaction.unreadable
        if record is not None and len(record) > LARGE_BYTES:
            self._warn_of_size(entity_type, record)
        response = NOTHING if transaction.answer is None else Response(Status.OK, transaction.answer)
        sent = tuple([channel for channel, _ in transaction.sent])
        return Result(transaction.actor_key, read, response, record, writes, sent)

    def _decode(self, transaction: Transaction, data: bytes) -> tuple[EntityType, object]:
        """The class and the message. Raises UnreadableError."""
        entity_type = self.entity_types.get(transaction.name)
        if entity_type is None:
            raise UnreadableError(NOT_FOUND, f"no replicated actors have the name {transaction.name!r}")
        try:
            message = self.environment.states.decode(data)
        except SerializationError as error:
            text = f"the message for {transaction.address} cannot be read: {error}"
            raise UnreadableError("UnreadableMessage", text) from error
        if refusal := entity_type.refusal(message):
            raise UnreadableError("UnhandledMessage", refusal)
        return entity_type, message

    def _warn_of_size(self, entity_type: EntityType, record: bytes) -> None:
        if entity_type.name not in self._large:
            self._large.add(entity_type.name)
            attributes = layout.attributes_of(record).items()
            size, name = max((len(value), name) for name, value in attributes if isinstance(value, bytes))
            text = "attribute %r of %s has %d bytes, which each message reads: use a Table for what grows"
            logger.warning(text, name, entity_type.kind.__qualname__, size)
