"""The interface of replicated actors: `ReplicatedActor`, its context, its ref, and `Query`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Any, Never, Protocol, Self, TypeGuard, final, overload

from casty.actor import ActorRef, Receiver, Request, Timer


class Query[R](Request[R]):
    """A request that only reads. A replicated actor answers it without an entry in the log.

    The answer misses nothing that was done before the call. What `receive` changes meanwhile is thrown away.
    """

    __slots__ = ()

    if TYPE_CHECKING:

        def _queried(self) -> tuple[Self, R]: ...


class QueryOf[M, R](Protocol):
    """A `Query[R]` that is also an M."""

    def _queried(self) -> tuple[M, R]: ...


def is_query(message: object) -> TypeGuard[Query[Any]]:
    """Whether the message only reads."""
    return isinstance(message, Query)


class ReplicatedActor[M](Receiver[M], ABC):
    """An actor whose state survives the loss of any minority of the members. It takes messages of type M.

    `system.replicate("account", Account)` declares the class on every member. Then `ref("account/42")` on
    any node gives the ref of one account, and its first message creates it.

    The attributes are the state. The constructor sets all of them, to values that a message may contain or to a
    `Table`. Each message gets a new object with the saved attributes (ACTOR-41).

    If a new version of the class renames attributes, it defines the static method `migrate(stored: dict[str,
    Any]) -> dict[str, Any]`. It gets the stored attributes whenever their names differ from those of the class
    (ACTOR-61).
    """

    __slots__ = ("__weakref__", "context")

    context: ReplicatedContext[M]
    """The `ctx` of the current message. The constructor has none."""

    @abstractmethod
    async def receive(self, msg: M, ctx: ReplicatedContext[M]) -> None:
        """Handles one message. The new state, the reply, sent messages and timers take effect together, once.

        If it raises, or if something cannot be saved, nothing changes and the asker gets ActorFailedError.

        It may use any Python, also clocks and random numbers. But it may run more than once, and only one run
        counts. So it must not act on the outside: it sends a message to an ordinary actor instead. It cannot
        wait: `ask`, `sleep` and tasks raise RuntimeError.
        """

    if TYPE_CHECKING:
        # No object lives between two messages, so a hook of ordinary actors would never be called.
        @final
        def on_start(self) -> Never: ...
        @final
        def on_stop(self) -> Never: ...
        @final
        def on_error(self) -> Never: ...
        @final
        def on_child_stopped(self) -> Never: ...
        @final
        def on_terminated(self) -> Never: ...


class Recipient[M](Protocol):
    """An actor as a replicated actor reaches it: it takes messages of type M, and cannot be asked."""

    async def send(self, msg: M) -> None:
        """Sends the message when the current one takes effect, and not otherwise (ACTOR-57).

        A replicated actor gets it exactly once, an ordinary one at least once. Raises SerializationError or
        TypeError for a message that the receiver cannot get, and RuntimeError in a query.
        """


class ReplicatedContext[M](ABC):
    """Passed to `receive` of a replicated actor. After `receive` has returned, its methods raise
    RuntimeError."""

    __slots__ = ("is_new", "key", "time")

    key: str
    """What follows the slash in the name of the actor; empty if there is none."""
    time: float
    """The present in seconds since 1970, by the clocks of the voters. From message to message it never
    decreases."""
    is_new: bool
    """Whether the actor did not exist before this message."""

    @property
    @abstractmethod
    def self_ref(self) -> ActorRef[M]:
        """The ref of this actor, which it can give to others."""

    @overload
    def ref(self, name: str, actor: None = None) -> Recipient[Any]: ...
    @overload
    def ref[T](self, name: str, actor: type[Receiver[T]]) -> Recipient[T]: ...
    @abstractmethod
    def ref(self, name: str, actor: type[Receiver[Any]] | None = None) -> Recipient[Any]:
        """The replicated or ordinary actor with that name. Messages wait until it exists on some node.

        `actor` is its class, for type checkers. Raises TypeError or ValueError for an invalid name.
        """

    @overload
    def reply(self, value: object) -> None: ...
    @overload
    def reply[R](self, value: R, to: Request[R]) -> None: ...
    @abstractmethod
    def reply(self, value: object, to: object = None) -> None:
        """Sets the reply, which the asker gets after the commit. Only the first counts; without one it is None.

        `to` is for type checkers, as in `Context.reply`. Raises SerializationError if the value cannot be sent.
        """

    @abstractmethod
    def stop(self) -> None:
        """Deletes this actor with its rows and timers. What it has sent is delivered. The next message creates
        a new actor."""

    @abstractmethod
    def send_after(self, delay: float, msg: M) -> Timer:
        """Sends `msg` to this actor once, after at least `delay` seconds, also if the cluster restarts
        meanwhile.

        The timer may be kept in the state, and cancelled in a later message (ACTOR-58). Raises TypeError or
        ValueError for a wrong delay, and the errors of `Recipient.send`, as the next two do.
        """

    @abstractmethod
    def send_every(self, interval: float, msg: M) -> Timer:
        """Sends `msg` to this actor every `interval` seconds. Times that passed without a leader give one
        message."""

    @abstractmethod
    def send_when_idle(self, seconds: float, msg: M) -> Timer:
        """Sends `msg` to this actor when no message has taken effect for `seconds` seconds, and again after
        each further such time. Queries do not count."""


class ReplicatedRef[M](ActorRef[M]):
    """A ref to a replicated actor. It is equal on all nodes, and works on each."""

    __slots__ = ()

    @property
    def node_id(self) -> None:
        return None

    @abstractmethod
    def observe[R](self, query: QueryOf[M, R]) -> AsyncGenerator[R]:
        """Yields the answer to the query now, and again after each change of the actor (ACTOR-60).

        A slow reader skips to the latest answer, and never gets an older one. While there is no leader, it
        waits. Raises TypeError for a message that is no `Query`, and the errors of `ask` that another attempt
        would get, too.
        """
