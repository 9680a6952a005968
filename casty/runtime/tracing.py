"""`Tracing`: the context variables that travel with messages, and the interceptor.

A system without either uses nothing of this module. With them, each mailbox keeps the values that the sender of
a message had (`TracedMailbox`), and the actor's object in its cell is replaced by a `TracedActor`, which sets
these values before it calls the real `receive`. The actor's ref is a `TracedRef`.

The values stay until the next message, so that `on_error` and the log lines about a failure have them, too.

Python can unset a variable only with the token of the call that has set it. So if the actor's own code sets a
variable that had no value, the actor continues in a new task with a new context (`Cell._renew_context`).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from contextvars import Context, ContextVar, Token
from typing import Any, Final, cast

from casty.actor import Actor, ActorRef, Envelope, Interceptor, Mailbox, Operation
from casty.base.arguments import checked_callable, shown_value
from casty.base.logs import current_node
from casty.runtime.hooks import explained
from casty.runtime.mailbox import BoundedMailbox

type Values = tuple[object, ...]
"""One for each variable; `_UNSET` if it has none."""

_UNSET: Final = object()

_tokens: ContextVar[tuple[Token[Any], ...]] = ContextVar("casty.tokens", default=())
"""What the current actor needs to take back the values of its last message."""


class Instrumentation(ABC):
    """An interceptor of Casty's own. It brings its variables with it."""

    variables: tuple[ContextVar[Any], ...]
    """They travel with each message, like those of the option `context`. Not for users."""

    @abstractmethod
    def __call__(self, operation: Operation, ref: ActorRef[Any], message: Any) -> AbstractContextManager[None]:
        """See `Interceptor`."""

    @abstractmethod
    def failed(self, address: str, kind: str, text: str, *, is_declared: bool) -> None:
        """Hears that a message for a replicated actor has failed, with the type and the text of the error.

        Without `is_declared`, no class has the name, so a client may have chosen it. Not for users.
        """


class Tracing:
    """What one system knows about it."""

    def __init__(self, variables: tuple[ContextVar[Any], ...], interceptor: Interceptor | None) -> None:
        self.variables = variables
        self._interceptor = interceptor
        self.sender: Values = ()
        """The values of the message that was taken from a mailbox last. Valid until its `receive` begins."""

    def values(self) -> Values:
        """The caller's values."""
        return tuple([variable.get(_UNSET) for variable in self.variables])

    def headers(self) -> dict[str, object]:
        """The caller's values by name, for another node."""
        return {
            variable.name: value
            for variable, value in zip(self.variables, self.values(), strict=True)
            if value is not _UNSET
        }

    def run_with(self, headers: Mapping[object, object], deliver: Callable[[], None]) -> None:
        """Delivers a message that came with these headers from another node."""
        context = Context()
        context.run(current_node.set, current_node.get())
        for variable in self.variables:
            if variable.name in headers:
                context.run(variable.set, headers[variable.name])
        context.run(deliver)

    def set_values(self, values: Values) -> None:
        """Gives the current context these values, and takes back those that this method has set before."""
        for token in _tokens.get():
            token.var.reset(token)
        pairs = zip(self.variables, values, strict=True)
        _tokens.set(tuple([variable.set(value) for variable, value in pairs if value is not _UNSET]))

    def has_leftovers(self) -> bool:
        """Whether the current context has a value that `set_values` cannot take back."""
        count = 0
        for variable in self.variables:
            count += variable.get(_UNSET) is not _UNSET
        return count > len(_tokens.get())

    def around(self, operation: Operation, ref: ActorRef[Any], message: Any) -> AbstractContextManager[object]:
        """What the interceptor does before and after the operation. It does not see Casty's own actors."""
        if self._interceptor is None or ref.address.startswith("$"):
            return nullcontext()
        return self._interceptor(operation, ref, message)

    def failed(self, address: str, kind: str, text: str, *, is_declared: bool) -> None:
        """See `Instrumentation.failed`."""
        if isinstance(self._interceptor, Instrumentation):
            self._interceptor.failed(address, kind, text, is_declared=is_declared)

    def traced(self, actor: Actor[Any], ref: ActorRef[Any]) -> Actor[Any]:
        """Stands for the actor in its cell."""
        return cast("Actor[Any]", TracedActor(self, actor, ref))

    def maker_of(self, mailbox: Mailbox) -> Callable[[], TracedMailbox]:
        """Makes mailboxes as described."""
        return lambda: TracedMailbox(self, mailbox)

    def context_of(self, caller: Context) -> Context:
        """A context for an actor: a copy of the caller's, in which `set_values` can take back all values."""
        # A variable can be taken back only where it was set. So the context begins without these variables.
        context = Context()
        for variable, value in caller.items():
            if variable not in self.variables and variable is not _tokens:
                context.run(variable.set, value)
        context.run(self.set_values, self.values())
        return context


class TracedMailbox(BoundedMailbox):
    """Also keeps the sender's values of each message."""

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
    """An actor whose `receive` has the context variables of the sender, and runs inside the interceptor."""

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
                better = explained(exc, self._actor.receive)
                if better is exc:
                    raise
                raise better from exc


def tracing_of(context: Iterable[ContextVar[Any]], interceptor: Interceptor | None) -> Tracing | None:
    """None if a system needs no tracing.

    Raises TypeError if `context` contains anything but ContextVars or `interceptor` cannot be called, and
    ValueError if two variables have the same name.
    """
    variables = (*context, *(interceptor.variables if isinstance(interceptor, Instrumentation) else ()))
    for variable in cast("tuple[object, ...]", variables):
        if not isinstance(variable, ContextVar):
            msg = f"context must contain ContextVar objects, not {shown_value(variable)}"
            raise TypeError(msg)
    names = [variable.name for variable in variables]
    if len(set(names)) < len(names):
        msg = f"the variables in context need different names, because they travel by name: {names}"
        raise ValueError(msg)
    if interceptor is not None:
        checked_callable("interceptor", interceptor)
    return Tracing(variables, interceptor) if variables or interceptor is not None else None
