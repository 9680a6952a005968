"""`Executor` runs the user's code for one message or query, and returns the result as bytes."""

from __future__ import annotations

import contextvars
import logging
from collections.abc import Callable, Mapping
from functools import partial
from time import perf_counter
from typing import Any, Final, NamedTuple

from casty.base.exceptions import for_log, line_of, safe_exception, text_of
from casty.base.logs import logger_of
from casty.base.sorted_map import SortedMap
from casty.errors import SerializationError
from casty.network.node import Node
from casty.raft.types import Millis
from casty.replicated import layout
from casty.replicated.actor import ReplicatedActor, is_query
from casty.replicated.actor_class import ActorClass
from casty.replicated.layout import TIMER_TYPE, Channel
from casty.replicated.pending import View
from casty.replicated.requests import NIL, NOT_FOUND, OK, failure
from casty.replicated.store import Writes
from casty.replicated.transaction import Environment, Owner, StoredTimer, Transaction, UnreadableError, current
from casty.runtime.no_await import run_without_await
from casty.runtime.tracing import Tracing
from casty.values.dataclass_codec import DataclassCodec
from casty.values.packing import broken_rule, unpack
from casty.values.types import CommonTypes
from casty.values.value_codec import ValueCodec
from casty.wire.member_schema import ClassSchema

logger = logger_of(__name__)

LARGE_BYTES: Final = 8192
"""Attributes of more bytes make each message slow, so the log warns."""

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
    """What a message has done. It has no writes if it has failed, or if it is a query."""

    status: str
    data: bytes
    writes: Writes
    sent: tuple[Channel, ...] = ()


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


def _plain_value(data: bytes) -> object:
    """A message for a built-in actor. Every member reads its state, so no user's type may get in."""
    try:
        return unpack(data)
    except Exception as error:
        raise SerializationError(broken_rule(error)[1]) from None


class Executor:
    """The classes of replicated actors that this node has."""

    def __init__(self, node: Node, states: ValueCodec, messages: ValueCodec, replies: ValueCodec) -> None:
        """The codecs are those of `Environment`."""
        self.classes: dict[str, ActorClass] = {}
        """Those that the program has declared, by the name of their actors."""
        self.environment = Environment(
            self.classes, states, messages, replies, partial(encode_context, node.tracing, replies)
        )
        self._node = node
        self._built_in: dict[str, ActorClass] = {}
        self._tracing = node.tracing
        self._variables = contextvars.Context()
        self._large: set[str] = set()
        self.adopt_context()

    def add(self, name: str, kind: type[ReplicatedActor[Any]], arguments: Mapping[str, object]) -> None:
        """Adds a class. Raises the errors of `ActorClass`."""
        self.classes[name] = ActorClass(name, kind, arguments, self.environment.states)

    def add_built_in(self, name: str, kind: type[ReplicatedActor[Any]]) -> None:
        """Adds a class that every member has. Lookups, metrics and traces do not show it.

        Its messages are plain values, so each may be sent as a query.
        """
        self._built_in[name] = ActorClass(name, kind, {}, self.environment.states)

    def describe(self, types: Mapping[str, type]) -> dict[str, ClassSchema]:
        """The classes as other members learn them. `types` are this node's types by their names on the wire."""
        return {name: actor_class.describe(types) for name, actor_class in self.classes.items()}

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
        view: View,
        address: str,
        message: bytes,
        context: bytes | None,
        sender: Owner | None = None,
        *,
        before: Writes | None = None,
    ) -> Result:
        """Runs a message, or a query if the view has no stamps. `before` ends or moves the timer that sends it.

        Raises UnreadableError. Every other failure is a result.
        """
        transaction = Transaction(self.environment, view, address, sender)
        if before is not None:
            transaction.begin_with(before)
        meter = self._node.registry.meter
        if meter is None or (actor_class := self.classes.get(transaction.name)) is None:
            return self.in_context(context, self._run, transaction, message)
        totals, began = meter.totals[actor_class.kind], perf_counter()
        result = self.in_context(context, self._run, transaction, message)
        totals.seconds += perf_counter() - began
        totals.messages += 1
        totals.failures += result.status != OK
        return result

    def check(self, data: SortedMap, address: str, message: bytes | None) -> None:
        """Reads a message for an actor of a known class; without a message, the actor itself. `receive` does
        not run. Raises UnreadableError, and the errors of `Transaction.check`."""
        transaction = Transaction(self.environment, View(data, Millis(0)), address)
        token = current.set(transaction)
        try:
            if message is None:
                transaction.check(self.classes[transaction.name])
            else:
                self._decode(transaction, message)
        finally:
            current.reset(token)

    def _run(self, transaction: Transaction, data: bytes) -> Result:
        current.set(transaction)
        actor_class, message = self._decode(transaction, data)
        try:
            if is_query(message):
                transaction.forbid_writes()
            elif transaction.stamps is None and transaction.name in self.classes:
                raise TypeError(f"{type(message).__qualname__} is no Query in this version")
            actor = transaction.load(actor_class)
            _give_context(actor, transaction)
            if self._tracing is None:
                run_without_await(actor.receive(message, transaction))
            else:
                with self._tracing.around("receive", transaction.self_ref, message):
                    run_without_await(actor.receive(message, transaction))
            writes = Writes() if transaction.stamps is None else transaction.save(actor_class, actor)
        except UnreadableError:
            raise
        except BaseException as raised:  # also SystemExit and KeyboardInterrupt: a timer would end each leader
            if transaction.unreadable is not None:
                raise transaction.unreadable from None
            error = safe_exception(raised)
            self._log_error(transaction.address, message, error)
            kind = type(error).__name__.lstrip("$")  # the types with $ tell the client what Casty has done
            return Result(*failure(kind, text_of(error)), Writes())
        if transaction.unreadable is not None:
            raise transaction.unreadable
        if (record := writes.keys.get(transaction.actor_key)) is not None and len(record) > LARGE_BYTES:
            self._warn_of_size(actor_class, record)
        sent = tuple([channel for channel, _ in transaction.sent]) if transaction.sent else ()
        return Result(OK, transaction.answer or NIL, writes, sent)

    def _log_error(self, address: str, message: object, error: BaseException) -> None:
        """Logs once for each class and type of error, because an actor may refuse messages by raising."""
        key = ("receive", address.partition("/")[0], type(error))
        suffix = self._node.log_limiter.allow(key, "", self._node.loop.time())
        level = logging.DEBUG if suffix is None else logging.ERROR
        if logger.isEnabledFor(level):
            text = "replicated actor %s failed in receive of %s, so nothing has changed: %s%s"
            kind = type(message).__qualname__
            fields = {"node": self._node.known_as, "actor": address}
            logger.log(
                level, text, address, kind, line_of(error), suffix or "", exc_info=for_log(error), extra=fields
            )

    def _decode(self, transaction: Transaction, data: bytes) -> tuple[ActorClass, object]:
        """The class and the message. Raises UnreadableError."""
        actor_class = self.classes.get(transaction.name) or self._built_in.get(transaction.name)
        if actor_class is None:
            raise UnreadableError(NOT_FOUND, f"no replicated actors have the name {transaction.name!r}")
        decode = self.environment.states.decode if transaction.name in self.classes else _plain_value
        try:
            message = decode(data)
        except (SerializationError, KeyboardInterrupt) as error:  # `migrate` may raise anything
            text = f"the message for {transaction.address} cannot be read: {error}"
            raise UnreadableError("UnreadableMessage", text) from error
        if refusal := actor_class.refusal(message):
            raise UnreadableError("UnhandledMessage", refusal)
        return actor_class, message

    def _warn_of_size(self, actor_class: ActorClass, record: bytes) -> None:
        if actor_class.name not in self._large:
            self._large.add(actor_class.name)
            attributes = layout.attributes_of(record).items()
            size, name = max((len(value), name) for name, value in attributes if isinstance(value, bytes))
            text = "attribute %r of %s has %d bytes, which each message reads: use a Table for what grows"
            logger.warning(text, name, actor_class.kind.__qualname__, size)
