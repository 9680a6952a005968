"""`Executor` runs the user's code for one message or query, and returns the result as bytes."""

from __future__ import annotations

import contextvars
import logging
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from time import perf_counter
from typing import Any, Final, NamedTuple, cast

from casty.base import platform
from casty.base.exceptions import for_log, line_of, safe_exception, text_of
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.text import packable, shown
from casty.errors import ApplicationError, MessageTooLargeError, NotPermittedError, SerializationError
from casty.log.members.poison_messages import CRASH_SECONDS, Crashes, id_of
from casty.log.proposals import COMMAND_OVERHEAD, check_size
from casty.network.node import Node
from casty.replicated.api.actor import ReplicatedActor, is_query
from casty.replicated.api.jobs import Done, Internal
from casty.replicated.execution.actor_class import ActorClass
from casty.replicated.execution.actor_stats import Busiest
from casty.replicated.execution.failure_metrics import Failures
from casty.replicated.execution.invocation import Environment, Invocation, current
from casty.replicated.execution.slow_state_warning import WATCHED_BYTES_MIN, SlowStates
from casty.replicated.execution.time_limit import TimeLimit, TimeLimitExceeded
from casty.replicated.execution.transaction import Transaction, UnreadableError
from casty.replicated.protocol import job_results
from casty.replicated.protocol.context import restore_context
from casty.replicated.protocol.replies import error_text
from casty.replicated.protocol.requests import (
    FAILED,
    KIND_MAX,
    NIL,
    NOT_FOUND,
    NOT_PERMITTED,
    OK,
    REJECTED,
    SET_ASIDE,
    TEXT_MAX,
    TIME_LIMIT,
    Owner,
    Response,
    failure,
)
from casty.replicated.store.keys import Channel
from casty.replicated.store.pending import View
from casty.replicated.store.state_machine import BOOKKEEPING_BYTES, Writes
from casty.runtime.message_types import requires_reply
from casty.runtime.no_await import run_without_await
from casty.values.application_errors import text_only, text_only_warning
from casty.values.packing import broken_rule, pack, unpack
from casty.values.registry import TypeRegistry
from casty.values.relocation import Moves
from casty.values.value_codec import ValueCodec
from casty.wire.member_schema import ClassSchema, type_name_of

logger = logger_of(__name__)

_NO_REPLY: Final = Response(OK, NIL)


class Result(NamedTuple):
    """What a transaction has done. It has no writes if it has failed, or if it is a query."""

    status: str
    data: bytes
    writes: Writes
    sent: Sequence[Channel] = ()
    read: Iterable[str] = ()
    """The actors that it has read."""
    conversions: int = 0
    """See `Transaction.conversions`."""


def _plain_value(data: bytes) -> object:
    """A message for a built-in actor. Every member reads its state, so no user's type may get in."""
    try:
        return unpack(data)
    except Exception as error:
        raise SerializationError(broken_rule(error)[1]) from None


def _kind_in(message: bytes) -> str:
    """The class of an encoded message, for people."""
    try:
        return f"a message of the type {shown((type_name_of(message) or '?').rpartition(':')[2])}"
    except Exception:  # a client may send any bytes
        return "a message"


def _check_reply_is_optional(actor_type: type, message_type: type) -> None:
    """Raises TypeError if the message's declared reply type excludes None (ACTOR-41)."""
    if requires_reply(message_type):
        raise TypeError(
            f"{actor_type.__qualname__}.receive returned without a reply to {message_type.__qualname__}, "
            "whose reply type excludes None; call ctx.reply(value, to=msg), or add `| None` to the reply type"
        )


class LateError(Exception):
    """The time limit has interrupted the work of `inspect`."""


class _AbortedError(Exception):
    """The time limit has interrupted a message, or it is set aside."""

    def __init__(self, kind: str, text: str) -> None:
        super().__init__(text)
        self.kind = kind
        self.response = failure(kind, text)


class Executor:
    """The classes of replicated actors that this node has."""

    def __init__(
        self,
        node: Node,
        types: TypeRegistry,
        moves: Moves,
        states: ValueCodec,
        replies: ValueCodec,
        crashes: Crashes,
        cluster_id: Callable[[], bytes | None],
    ) -> None:
        """The codecs and `cluster_id` are those of `Environment`."""
        self.classes: dict[str, ActorClass] = {}
        """Those that the program has declared, by the name of their actors."""
        bytes_max = node.options.max_frame_size - COMMAND_OVERHEAD - BOOKKEEPING_BYTES
        self.environment = Environment(
            self.classes,
            types,
            moves,
            states,
            replies,
            node.tracing,
            bytes_max,
            self._invoke_asked,
            cluster_id,
        )
        self.failures = Failures(node, self.environment)
        self.busiest = Busiest(node)
        self.time_limit = TimeLimit(node.options.transaction_seconds)
        self.crashes = crashes
        self._interrupted = ""
        """The actor and the message that have met the time limit."""
        self._node = node
        self._built_in: dict[str, ActorClass] = {}
        self._tracing = node.tracing
        self._variables = contextvars.Context()
        self._measured_seconds = 0.0
        """The time of all invocations so far. An actor is not charged for those that it asks."""
        self._log = LimitedLogger(logger, node.log_limiter)
        self._slow_states = SlowStates()
        self.adopt_context()

    def add(self, name: str, kind: type[ReplicatedActor[Any]], arguments: Mapping[str, object]) -> None:
        """Adds a class. Raises the errors of `ActorClass`."""
        self.classes[name] = ActorClass(name, kind, arguments, self.environment.states)

    def add_built_in(self, name: str, kind: type[ReplicatedActor[Any]]) -> None:
        """Adds a class that every member has. Lookups, metrics and traces do not show it.

        Its messages are plain values, so each may be sent as a query.
        """
        self._built_in[name] = ActorClass(name, kind, {}, self.environment.states)

    def is_built_in(self, address: str) -> bool:
        """Whether this is a lease or a job queue."""
        return address.partition("/")[0] in self._built_in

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

    def run(
        self,
        view: View,
        address: str,
        message: bytes,
        context: bytes | None,
        sender: Owner | None = None,
        *,
        cause: bytes | None = None,
        before: Writes | None = None,
        may_ask: bool = True,
    ) -> Result:
        """Runs a transaction, or a query if the view has no stamps. `before` ends the timer or the job that
        sends the message.

        Raises UnreadableError. Every other failure is a result.
        """
        transaction = Transaction(view, cause, may_ask=may_ask)
        invocation = Invocation(self.environment, transaction, address, sender)
        if before is not None:
            invocation.begin_with(before)
        variables = self._variables.copy()
        if context is not None:
            restore_context(variables, self._tracing, self.environment.replies, context)
        try:
            status, data = variables.run(self._guarded, self._invoke, invocation, message, cause)
        except _AbortedError as error:
            read = transaction.read or (address,)
            return Result(*error.response, Writes(), (), read, transaction.conversions)
        writes, sent = transaction.result()
        return Result(status, data, writes, sent, transaction.read, transaction.conversions)

    def _guarded[T](
        self,
        work: Callable[[Invocation, bytes], T],
        invocation: Invocation,
        message: bytes,
        cause: bytes | None = None,
    ) -> T:
        """Calls the user's code for a message, which may loop or end the process. Raises _AbortedError."""
        if invocation.name in self._built_in:
            return work(invocation, message)
        address = invocation.address
        crashes, limit = self.crashes, self.time_limit
        if not crashes.enter(number := id_of(invocation.name, address, cause or message)):
            text = f"{_kind_in(message)} for {address} has ended processes (message {number:016x})"
            raise self._abort(address, SET_ASIDE, f"{text}, so it is set aside for {CRASH_SECONDS} s")
        limit.enter()
        try:
            result = work(invocation, message)
        except BaseException:
            if not limit.place:
                raise
        else:
            if not limit.place:
                return result
        finally:
            place = limit.leave()
            crashes.leave()
        who, self._interrupted = self._interrupted or f"{_kind_in(message)} for {address}", ""
        text = (
            f"{who} has taken more than {limit.seconds:g} s, at {place}; "
            "move slow work to a job, or set transaction_timeout=0 while debugging"
        )
        raise self._abort(address, TIME_LIMIT, text)

    def _abort(self, address: str, kind: str, text: str) -> _AbortedError:
        self._log.error(f"{text}; nothing has changed", key=(kind, address.partition("/")[0]), actor=address)
        return _AbortedError(kind, text)

    @contextmanager
    def _inspecting(self, view: View, address: str) -> Generator[Invocation]:
        """An invocation that only decodes."""
        token = current.set(invocation := Invocation(self.environment, Transaction(view), address))
        try:
            yield invocation
        finally:
            current.reset(token)

    def inspect[T](self, view: View, address: str, work: Callable[[Invocation], T]) -> T:
        """Calls a function that runs the user's code, but no `receive`. Raises its errors, and LateError."""
        limit = self.time_limit
        invocation, variables = Invocation(self.environment, Transaction(view), address), self._variables.copy()
        variables.run(current.set, invocation)
        limit.enter()
        try:
            return variables.run(work, invocation)
        finally:
            invocation.end()
            if place := limit.leave():
                raise LateError(f"has taken more than {limit.seconds:g} s, at {place}")

    def check_query(self, view: View, name: str, message: bytes) -> None:
        """Raises UnreadableError unless clients may ask these actors this query."""
        with self._inspecting(view, name) as invocation:
            try:
                _, query = self._guarded(self.decode, invocation, message)
            except _AbortedError as error:
                raise UnreadableError(error.kind, str(error), name) from None
        if not is_query(query) or isinstance(query, Internal):
            raise UnreadableError("TypeError", f"{type(query).__qualname__} is no Query for clients", name)

    def are_equal(self, view: View, address: str, first: bytes, second: bytes) -> bool:
        """Whether two messages are equal as decoded values. Raises UnreadableError."""

        def compare(invocation: Invocation, message: bytes) -> bool:
            (_, one), (_, other) = self.decode(invocation, first), self.decode(invocation, message)
            try:
                encode = self.environment.states.encode  # a class need not have `__eq__`, and may have moved
                return bool(one == other) or encode(one) == encode(other)
            except BaseException:  # it is the user's `__eq__`
                return False

        with self._inspecting(view, address) as invocation:
            try:
                return self._guarded(compare, invocation, second)
            except _AbortedError:
                return False

    def _invoke_asked(self, invocation: Invocation, data: bytes) -> Response:
        """Runs an ask inside a transaction. Its response goes only to the actor that asks."""
        response = self._invoke(invocation, data)
        if response.status == FAILED:
            self.failures.report_here(invocation.address, error_text(response))
        return response

    def _invoke(self, invocation: Invocation, data: bytes) -> Response:
        """Runs one message of a transaction. The caller gives it context variables of its own."""
        if (actor_class := self.classes.get(invocation.name)) is not None:
            self.busiest.counts[invocation.address] += 1
        meter = self._node.registry.meter
        if meter is None or actor_class is None:
            return self._run(invocation, data)
        totals = meter.totals[actor_class.kind]
        began, before = perf_counter(), self._measured_seconds
        response = self._run(invocation, data)
        own_seconds = perf_counter() - began - (self._measured_seconds - before)
        self._measured_seconds += own_seconds
        totals.seconds += own_seconds
        totals.messages += 1
        totals.application_errors += response.status == REJECTED
        return response

    def _run(self, invocation: Invocation, data: bytes) -> Response:
        current.set(invocation)
        transaction, message = invocation.transaction, None
        savepoint = transaction.begin(invocation.address)
        try:
            is_stored = invocation.sender is None and invocation.stamps is not None
            actor_class, message = self.decode(invocation, data, is_stored=is_stored)
            if invocation.sender is not None and isinstance(message, Internal):
                transaction.roll_back(savepoint)
                return failure(NOT_PERMITTED, f"only replicated actors send {type(message).__qualname__}")
            self._receive(invocation, actor_class, message)
        except BaseException as raised:  # also SystemExit and KeyboardInterrupt: a timer would end each leader
            transaction.roll_back(savepoint)
            if isinstance(raised, UnreadableError):
                transaction.abort(raised)
            if transaction.unreadable is None and not self.time_limit.place:
                return self._fail(invocation, message, safe_exception(raised))
        else:
            transaction.end(invocation)
        finally:
            invocation.end()
        if self.time_limit.place:
            self._interrupted = self._interrupted or f"{_kind_in(data)} for {invocation.address}"
            raise TimeLimitExceeded
        if transaction.unreadable is not None:
            raise transaction.unreadable
        if invocation.answer is None:
            return _NO_REPLY
        return Response(OK, invocation.answer)

    def _receive(self, invocation: Invocation, actor_class: ActorClass, message: object) -> None:
        """Loads the actor, runs `receive`, and leaves the changes in `invocation.writes`."""
        if is_query(message):
            invocation.forbid_writes()
        elif invocation.stamps is None and invocation.name in self.classes:
            raise TypeError(f"{type(message).__qualname__} is no Query in this version")
        actor = invocation.load(actor_class)
        if self._tracing is None:
            run_without_await(actor.receive(message, invocation))
        else:
            with self._tracing.around("receive", invocation.self_ref, message):
                run_without_await(actor.receive(message, invocation))
        if invocation.answer is None and invocation.has_caller:
            _check_reply_is_optional(actor_class.kind, type(message))
        if invocation.stamps is None:
            invocation.writes = Writes()  # a query's changes are discarded
        elif invocation.record is None or len(invocation.record) < WATCHED_BYTES_MIN:
            invocation.save(actor_class, actor)
        else:
            began = self._node.loop.time()
            invocation.save(actor_class, actor)
            self._slow_states.note(actor_class, invocation.record, self._node.loop.time() - began)

    def _fail(self, invocation: Invocation, message: object, error: BaseException) -> Response:
        """Converts an exception to a response, and lets a running test keep its traceback."""
        response = self._response_for(invocation, message, error)
        observer = platform.current().failure_observer
        if observer is not None:
            observer.transaction_raised(invocation.address, error_text(response), error)
        return response

    def _response_for(self, invocation: Invocation, message: object, error: BaseException) -> Response:
        if isinstance(error, ApplicationError):
            return self._rejection(invocation.address, error)
        if isinstance(error, NotPermittedError) and invocation.name in self._built_in:
            return failure(NOT_PERMITTED, str(error))
        self._log_error(invocation.address, message, error)
        kind = type(error).__name__.lstrip("$")  # the types with $ tell the client what Casty has done
        return failure(kind, text_of(error))

    def _rejection(self, address: str, error: ApplicationError) -> Response:
        """Converts an application error to a response, keeping only its text if it cannot be sent."""

        def encode(sent: ApplicationError) -> bytes:
            text = packable(text_of(sent)[:TEXT_MAX])
            return pack((type(error).__name__[:KIND_MAX], text, self.environment.replies.encode(sent)))

        try:
            data = encode(error)
            check_size(len(data), self._node.wire.frame_bytes_max)
        except (SerializationError, MessageTooLargeError) as problem:
            warning = text_only_warning(f"replicated actor {address}", error, problem)
            self._log.warning(warning, key=("rejection", type(error)), actor=address)
            data = encode(text_only(error))
        return Response(REJECTED, data)

    def _log_error(self, address: str, message: object, error: BaseException) -> None:
        """Logs once for each class and type of error, because a client may repeat its message."""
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

    def decode(
        self, invocation: Invocation, data: bytes, *, is_stored: bool = False
    ) -> tuple[ActorClass, object]:
        """The class and the message. Raises UnreadableError."""
        name, address = invocation.name, invocation.address
        actor_class = self.classes.get(name) or self._built_in.get(name)
        if actor_class is None:
            raise UnreadableError(NOT_FOUND, f"no replicated actors have the name {name!r}", address)
        states = self.environment.states
        decode = (
            _plain_value if name not in self.classes else states.decode if is_stored else states.decode_request
        )
        try:
            message = decode(data)
            if type(message) is Done:
                message = job_results.checked(cast("Done[object]", message))
        except (SerializationError, KeyboardInterrupt) as error:  # `migrate` may raise anything
            text = f"the message for {address} cannot be read: {error}"
            raise UnreadableError("UnreadableMessage", text, address) from error
        if refusal := actor_class.refusal(message):
            raise UnreadableError("UnhandledMessage", refusal, address)
        return actor_class, message
