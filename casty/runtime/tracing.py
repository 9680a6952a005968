"""Propagates context variables with messages, and runs the interceptor.

A system that uses neither feature bypasses this module. Otherwise, a `TracedMailbox` saves the sender's values
with each message, and a `TracedActor` restores them before calling the real `receive`. The values remain set
until the next message, so that `on_error` and failure logs see them too.

Python can unset a variable only with the token returned when it was set. If actor code sets a variable that had
no value, the actor therefore moves to a new task with a clean context (`Cell._renew_context`).
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from contextvars import Context, ContextVar, Token
from typing import Any, cast

from casty.actor import Actor, ActorRef, Envelope, Interceptor, Mailbox, Operation
from casty.base.arguments import checked_callable, shown_value
from casty.base.logs import current_node
from casty.errors import MessageTooLargeError, SerializationError
from casty.runtime.hooks import explain_hook_error
from casty.runtime.mailbox import BoundedMailbox

type Values = tuple[object, ...]
"""The value of each propagated context variable, or `_UNSET` where it has none."""

_UNSET = sentinel("_UNSET")

_tokens: ContextVar[tuple[Token[Any], ...]] = ContextVar("casty.tokens", default=())
"""Tokens for resetting the context variables that were set for the actor's previous message."""


class Instrumentation(ABC):
    """Base class for built-in interceptors, which declare their own context variables to propagate."""

    variables: tuple[ContextVar[Any], ...]
    """Context variables to propagate in addition to those in the `context` option.

    :meta private:
    """

    @abstractmethod
    def __call__(self, operation: Operation, ref: ActorRef[Any], message: Any) -> AbstractContextManager[None]:
        """Return a context manager to wrap the operation in."""

    @abstractmethod
    def failed(self, address: str, kind: str, text: str, *, is_declared: bool) -> None:
        """Report that a replicated actor's message failed with error type `kind` and message `text`.

        If `is_declared` is false, the address matches no actor type and may be arbitrary client input.

        :meta private:
        """


class Tracing:
    """An actor system's propagated context variables and its interceptor."""

    def __init__(self, variables: tuple[ContextVar[Any], ...], interceptor: Interceptor | None) -> None:
        self.variables = variables
        self._interceptor = interceptor
        built_in = interceptor.variables if isinstance(interceptor, Instrumentation) else ()
        self._built_in_names = frozenset(variable.name for variable in built_in)
        self.sender: Values = ()
        """The context values of the most recently dequeued message, valid until its `receive` starts."""

    def values(self) -> Values:
        """Return the current values of the propagated context variables."""
        return tuple([variable.get(_UNSET) for variable in self.variables])

    def headers(self) -> dict[str, object]:
        """Return the propagated context variables that are set, by name, for sending to another node."""
        return {
            variable.name: value
            for variable, value in zip(self.variables, self.values(), strict=True)
            if value is not _UNSET
        }

    def encode(self, encode: Callable[[object], bytes], bytes_max: int | None = None) -> bytes | None:
        """Encode the propagated context variables that are set, or return None if there are none.

        The variables of a built-in interceptor are left out if necessary, which only breaks the trace.

        Raises:
            SerializationError: The application's variables cannot be encoded, or exceed `bytes_max`.
                Without them, the receiver would act on their defaults, such as another tenant.
        """
        headers = self.headers()
        try:
            return _encode_headers(headers, encode, bytes_max)
        except SerializationError:
            if self._built_in_names.isdisjoint(headers):
                raise
        own = {name: value for name, value in headers.items() if name not in self._built_in_names}
        return _encode_headers(own, encode, bytes_max)

    def run_with(self, headers: Mapping[object, object], deliver: Callable[[], None]) -> None:
        """Call `deliver` in a fresh context that holds the variables received from another node."""
        context = Context()
        context.run(current_node.set, current_node.get())
        for variable in self.variables:
            if variable.name in headers:
                context.run(variable.set, headers[variable.name])
        context.run(deliver)

    def set_values(self, values: Values) -> None:
        """Set the propagated context variables to `values`, after resetting those set by the previous call."""
        for token in _tokens.get():
            token.var.reset(token)
        pairs = zip(self.variables, values, strict=True)
        _tokens.set(tuple([variable.set(value) for variable, value in pairs if value is not _UNSET]))

    def has_leftovers(self) -> bool:
        """Return whether actor code has set a propagated variable that `set_values` cannot reset."""
        count = 0
        for variable in self.variables:
            if variable.get(_UNSET) is not _UNSET:
                count += 1
        return count > len(_tokens.get())

    def around(self, operation: Operation, ref: ActorRef[Any], message: Any) -> AbstractContextManager[object]:
        """Return the interceptor's context manager for an operation. Internal actors are not intercepted."""
        if self._interceptor is None or ref.address.startswith("$"):
            return nullcontext()
        return self._interceptor(operation, ref, message)

    def failed(self, address: str, kind: str, text: str, *, is_declared: bool) -> None:
        """Report a replicated actor's failure to the interceptor, if it is an `Instrumentation`."""
        if isinstance(self._interceptor, Instrumentation):
            self._interceptor.failed(address, kind, text, is_declared=is_declared)

    def traced(self, actor: Actor[Any], ref: ActorRef[Any]) -> Actor[Any]:
        """Wrap an actor so that its `receive` is traced."""
        return cast("Actor[Any]", TracedActor(self, actor, ref))

    def mailbox_factory(self, mailbox: Mailbox) -> Callable[[], TracedMailbox]:
        """Return a factory for traced mailboxes with these settings."""
        return lambda: TracedMailbox(self, mailbox)

    def context_of(self, caller: Context) -> Context:
        """Copy the caller's `contextvars` context for use by an actor.

        The copy is prepared so that `set_values` can later unset the propagated variables.
        """
        # A variable can be reset only in the context where it was set, so start without them.
        context = self.without_values(caller)
        context.run(self.set_values, self.values())
        return context

    def without_values(self, caller: Context) -> Context:
        """Copy a `contextvars` context, except for the propagated variables."""
        context = Context()
        for variable, value in caller.items():
            if variable not in self.variables and variable is not _tokens:
                context.run(variable.set, value)
        return context


def _encode_headers(
    headers: dict[str, object], encode: Callable[[object], bytes], bytes_max: int | None
) -> bytes | None:
    if not headers:
        return None
    try:
        data = encode(headers)
    except (SerializationError, MessageTooLargeError) as error:
        raise SerializationError(f"the context ({', '.join(headers)}) cannot be sent: {error}") from error
    if bytes_max is not None and len(data) > bytes_max:
        raise SerializationError(
            f"the context ({', '.join(headers)}) cannot be sent: it has {len(data):,} bytes, and the limit is "
            f"{bytes_max:,}; put large values in the message"
        )
    return data


def decode_headers(decode: Callable[[bytes], object], data: bytes) -> Mapping[object, object]:
    """Decode a result of `Tracing.encode` into the values by name, or raise SerializationError."""
    try:
        headers = decode(data)
    except SerializationError as error:
        raise SerializationError(f"the message's context cannot be decoded: {error}") from error
    if not isinstance(headers, dict):
        raise SerializationError(f"the message's context is a {type(headers).__name__}, not a dict")
    return cast("dict[object, object]", headers)


class TracedMailbox(BoundedMailbox):
    """A mailbox that saves the sender's context variables with each message."""

    __slots__ = ("_senders", "_tracing")

    def __init__(self, tracing: Tracing, mailbox: Mailbox) -> None:
        super().__init__(mailbox.size, mailbox.when_full)
        self._tracing = tracing
        self._senders: dict[int, Values] = {}

    def append(self, envelope: Envelope) -> None:
        self._senders[id(envelope)] = self._tracing.values()
        super().append(envelope)

    def popleft(self) -> Envelope:
        self._tracing.sender = self._senders[next(iter(self))]
        return super().popleft()

    def withdraw(self, envelope: Envelope) -> None:
        self._senders.pop(id(envelope), None)
        super().withdraw(envelope)


class TracedActor:
    """Wraps an actor so that `receive` runs inside the interceptor, with the sender's context variables."""

    __slots__ = ("_actor", "_ref", "_tracing")

    def __init__(self, tracing: Tracing, actor: Actor[Any], ref: ActorRef[Any]) -> None:
        self._tracing = tracing
        self._actor = actor
        self._ref = ref

    def __getattr__(self, name: str) -> Any:
        return getattr(self._actor, name)

    async def receive(self, msg: Any, ctx: Any) -> None:
        self._tracing.set_values(self._tracing.sender)
        with self._tracing.around("receive", self._ref, msg):
            try:
                await self._actor.receive(msg, ctx)
            except TypeError as exc:
                better = explain_hook_error(exc, self._actor.receive)
                if better is exc:
                    raise
                raise better from exc


def create_tracing(context: Iterable[ContextVar[Any]], interceptor: Interceptor | None) -> Tracing | None:
    """Build a `Tracing` from the `context` and `interceptor` options, or return None if neither is used.

    Raise TypeError if an option has the wrong type, and ValueError if two variables have the same name.
    """
    variables = tuple(context)
    if isinstance(interceptor, Instrumentation):
        variables += interceptor.variables
    for variable in cast("tuple[object, ...]", variables):
        if not isinstance(variable, ContextVar):
            msg = f"`context` must contain ContextVar objects, not {shown_value(variable)}"
            raise TypeError(msg)
    names = [variable.name for variable in variables]
    if len(set(names)) < len(names):
        msg = f"the variables in `context` need different names, because they are propagated by name: {names}"
        raise ValueError(msg)
    if interceptor is not None:
        checked_callable("interceptor", interceptor)
    if not variables and interceptor is None:
        return None
    return Tracing(variables, interceptor)
