"""The interface of replicated actors: `ReplicatedActor`, its context, its ref, and `Query`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Coroutine
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, ClassVar, Never, Protocol, Self, TypeGuard, final, overload

from casty.actor import ActorRef, Question, Receiver, Request, Timer
from casty.base.arguments import SECONDS_MAX, checked_text, checked_timeout, shown_value
from casty.replicated.api.jobs import Job, JobHandle
from casty.replicated.api.lazy import LazyAttributes
from casty.replicated.store.keys import KEY_BYTES_MAX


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


class ReplicatedActor[M](Receiver[M], LazyAttributes, ABC):
    """An actor whose state survives the loss of any minority of the members. It takes messages of type M.

    `system.replicate("account", Account)` declares the class on every member. Then `ref("account/42")` on
    any node gives the ref of one account, and its first message creates it.

    The attributes are the state. The constructor sets all of them, to values that a message may contain or to a
    `Table`. Each message gets a new object with the saved attributes (ACTOR-41).

    If a new version of the class renames attributes, it defines the static method `migrate(stored: dict[str,
    Any]) -> dict[str, Any]`. It gets the stored attributes whenever their names differ from those of the class
    (ACTOR-61), or the type of one has changed (ACTOR-95).
    """

    __slots__ = ()

    context: ReplicatedContext[M]
    """The `ctx` of the current message. The constructor has none."""

    idempotency_seconds: ClassVar[float] = 86_400.0
    """How long an actor keeps the reply to a message with an idempotency key."""

    @abstractmethod
    async def receive(self, msg: M, ctx: ReplicatedContext[M]) -> None:
        """Handles one message in a transaction. It may ask other replicated actors. The new states, the reply,
        sent messages, timers and jobs of all these actors take effect together, once (ACTOR-76).

        If it raises, or if something cannot be saved, nothing changes. The asker gets an ApplicationError as it
        is, and ActorFailedError for all others.

        It may use any Python, also clocks and random numbers. But it may run more than once, and only one run
        counts. So it must not act on the outside: it enqueues a job instead. It cannot wait: `sleep` and tasks
        raise RuntimeError.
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
    def self_ref(self) -> ReplicatedRef[M]:
        """The ref of this actor, which it can give to others."""

    # For `type[...]`, mypy refuses an abstract class such as `ReplicatedActor[M]`.
    @overload
    def ref(self, name: str, actor: None = None) -> ReplicatedRef[Any]: ...
    @overload
    def ref[T](self, name: str, actor: Callable[..., ReplicatedActor[T]]) -> ReplicatedRef[T]: ...
    @abstractmethod
    def ref(self, name: str, actor: Callable[..., ReplicatedActor[Any]] | None = None) -> ReplicatedRef[Any]:
        """The replicated actor with that name. `actor` is its class, for type checkers.

        `ask` runs it at once, in this transaction, and returns a copy of its reply. If it raises, its changes
        are undone, and the caller may catch the error. An actor that is running already cannot be asked:
        ReentrancyError. A query asks only queries.

        `send` delivers a message exactly once, after this transaction has taken effect (ACTOR-57). So a later
        `ask` overtakes it. Both raise SerializationError or TypeError for a message that the receiver cannot
        get. Refs in messages and in the state work in the same way.

        Raises ActorNotFoundError if no replicated actors have that name, and TypeError or ValueError for a
        wrong argument.
        """

    @abstractmethod
    def enqueue(self, job: Job[Any]) -> JobHandle:
        """Stores a job when this transaction takes effect. A worker runs it at least once (ACTOR-80).

        This actor then gets `Done` or `Failed`, if its class takes them for this class of jobs. A `Failed` that
        it does not take becomes a dead letter. Raises SerializationError or MessageTooLargeError for a job that
        cannot be stored, TypeError or ValueError for a wrong attribute of its class, and RuntimeError in a
        query.
        """

    @overload
    def reply(self, value: object) -> None: ...
    @overload
    def reply[R](self, value: R, to: Request[R]) -> None: ...
    @abstractmethod
    def reply(self, value: object, to: object = None) -> None:
        """Sets the reply, which the asker gets after the commit. Only the first reply counts.

        If `receive` returns without replying to a `Request[R]` or `Query[R]` whose R excludes None, the
        transaction fails (ACTOR-41). For any other message, the reply defaults to None.

        Args:
            value: The reply.
            to: The message being answered. Type checkers verify `value` against its R; it has no effect at
                run time.

        Raises:
            SerializationError: The value cannot be serialized.
        """

    @abstractmethod
    def stop(self) -> None:
        """Deletes this actor with its rows and timers. What it has sent is delivered, and its jobs run. The
        next message creates a new actor, which gets none of their results."""

    @abstractmethod
    def send_after(self, delay: float | timedelta, msg: M) -> Timer:
        """Sends `msg` to this actor once, after at least `delay` seconds, also if the cluster restarts
        meanwhile.

        The timer may be kept in the state, and cancelled in a later message (ACTOR-58). A negative timedelta
        means now. Raises TypeError or ValueError for a wrong delay, and the errors of `send`, as the next three
        do.
        """

    @abstractmethod
    def send_at(self, time: datetime, msg: M) -> Timer:
        """Sends `msg` to this actor once, at that time or later. A time in the past means now (ACTOR-84).

        Raises ValueError for a datetime without a time zone.
        """

    @abstractmethod
    def send_every(self, interval: float | timedelta, msg: M) -> Timer:
        """Sends `msg` to this actor every `interval` seconds. Times that passed without a leader give one
        message."""

    @abstractmethod
    def send_when_idle(self, seconds: float | timedelta, msg: M) -> Timer:
        """Sends `msg` to this actor when no message has taken effect for `seconds` seconds, and again after
        each further such time. Queries do not count."""


class ReplicatedRef[M](ActorRef[M]):
    """A ref to a replicated actor. It is equal on all nodes, and works on each."""

    __slots__ = ()

    @property
    def node_id(self) -> None:
        return None

    async def send(self, msg: M, *, idempotency_key: str | None = None) -> None:
        """See `ActorRef.send`, and `ask` for the key."""
        await self._send(msg, idempotency_key if idempotency_key is None else _checked_key(idempotency_key))

    @overload
    async def ask[R](
        self, msg: Question[M, R], *, timeout: float | None = 5.0, idempotency_key: str | None = None
    ) -> R: ...
    @overload
    async def ask(
        self, msg: Question[M, Any], *, timeout: float | None = 5.0, idempotency_key: str | None = None
    ) -> object: ...
    @overload
    async def ask(self, msg: M, *, timeout: float | None = 5.0, idempotency_key: str | None = None) -> Any: ...
    def ask(
        self, msg: Any, *, timeout: float | None = 5.0, idempotency_key: str | None = None
    ) -> Coroutine[Any, Any, Any]:
        """See `ActorRef.ask`. The message takes effect at most once.

        With an `idempotency_key` of 1 to 255 bytes, you may repeat the call, also from another process. The
        actor keeps its first reply or ApplicationError for `idempotency_seconds`, and each repetition gets that
        (ACTOR-78). Other failures keep nothing. The same key with another message raises
        IdempotencyKeyReusedError. A query ignores the key.

        Inside `receive`, the timeout has no effect, and a key raises TypeError.
        """
        if timeout is not None and not (timeout.__class__ is float and 0.0 <= timeout <= SECONDS_MAX):
            timeout = checked_timeout(timeout)
        return self._ask(
            msg, timeout, idempotency_key if idempotency_key is None else _checked_key(idempotency_key)
        )

    @abstractmethod
    async def _send(self, msg: M, key: str | None) -> None: ...

    @abstractmethod
    def _ask(self, msg: M, timeout: float | None, key: str | None = None) -> Coroutine[Any, Any, Any]: ...

    @abstractmethod
    def observe[R](self, query: QueryOf[M, R]) -> AsyncGenerator[R]:
        """Yields the answer to the query now, and again after each change of an actor that it has read
        (ACTOR-60).

        A slow reader skips to the latest answer, and never gets an older one. While there is no leader, it
        waits. Raises TypeError for a message that is no `Query`, and the errors of `ask` that another attempt
        would get, too.
        """


def _checked_key(key: str) -> str:
    try:
        is_valid = 1 <= len(checked_text("idempotency_key", key).encode()) <= KEY_BYTES_MAX
    except UnicodeEncodeError:
        is_valid = False
    if not is_valid:
        raise ValueError(
            f"idempotency_key must be a text of 1 to {KEY_BYTES_MAX} bytes, not {shown_value(key)}"
        )
    return key
