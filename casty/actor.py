"""The interface of actors: `Actor`, `ActorRef`, `Group` and `Context`, and the settings of an actor class: its
`Mailbox` and its supervision."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol, Self, cast, get_args, overload

from casty.base.arguments import (
    SECONDS_MAX,
    checked_count,
    checked_flag,
    checked_seconds,
    checked_timeout,
    shown_value,
)
from casty.errors import ActorFailedError, ActorUnavailableError, ApplicationError, AskTimeoutError, CastyError

type WhenFull = Literal["wait", "refuse", "drop_oldest"]


@dataclass(frozen=True, slots=True)
class Mailbox:
    """Holds `size` messages; None means no limit.

    If it is full, `when_full` decides. `wait`: `send` waits until there is room. `refuse`: the new message is a
    dead letter, and an ask raises MailboxFullError. `drop_oldest`: the same happens to the oldest message that
    waits, and the new one takes its place.
    """

    size: int | None = None
    when_full: WhenFull = "wait"

    def __post_init__(self) -> None:
        """Raises TypeError or ValueError for an invalid value."""
        if self.size is not None:
            checked_count("size", self.size, least=1)
        choices = get_args(WhenFull.__value__)
        if self.when_full not in choices:
            msg = f"when_full must be one of {', '.join(choices)}, not {shown_value(self.when_full)}"
            raise ValueError(msg)


def checked_mailbox(mailbox: Mailbox) -> Mailbox:
    """The same. Raises TypeError for anything else, such as a number."""
    if not isinstance(cast("object", mailbox), Mailbox):
        msg = f"the `mailbox` of an actor class must be a Mailbox, not {shown_value(mailbox)}"
        raise TypeError(msg)
    return mailbox


@dataclass(frozen=True, slots=True)
class Restart:
    """Replaces the actor's object by a new one, made like the first. Its refs and its queued messages stay.

    The actor stops if it fails more than `times` times within `within` seconds. The first restart follows at
    once. Before the next one there is a pause of `pause` seconds, which doubles with each up to `pause_max`.
    All pauses are up to a half shorter at random, so that actors that failed together do not return together.
    With `siblings`, all children of the same parent that may be restarted are restarted, too.
    """

    times: int = 5
    within: float = 60.0
    pause: float = 0.1
    pause_max: float = 10.0
    siblings: bool = False

    def __post_init__(self) -> None:
        """Raises TypeError or ValueError for an invalid value."""
        checked_count("times", self.times, least=1)
        for name in ("within", "pause", "pause_max"):
            checked_seconds(name, getattr(self, name))
        checked_flag("siblings", self.siblings)


@dataclass(frozen=True, slots=True)
class Resume:
    """The actor continues with the next message and its present state."""


@dataclass(frozen=True, slots=True)
class Stop:
    """The actor stops."""


@dataclass(frozen=True, slots=True)
class Escalate:
    """The actor stops, and its parent fails with the same exception. Without a parent, this is the same as
    `Stop`."""


type Supervision = Restart | Resume | Stop | Escalate
"""What happens to an actor that has failed: see `Actor.supervision` and `Actor.on_error`."""


def checked_strategy(strategy: Supervision) -> Supervision:
    """The same. Raises TypeError for anything else, such as a class instead of an object of it."""
    if not isinstance(cast("object", strategy), Restart | Resume | Stop | Escalate):
        msg = f"supervision must be Restart(), Resume(), Stop() or Escalate(), not {shown_value(strategy)}"
        raise TypeError(msg)
    return strategy


class Receiver[M]:
    """What `Actor` and `ReplicatedActor` have in common: they take messages of type M."""

    __slots__ = ()

    if TYPE_CHECKING:

        def _takes(self, msg: M, /) -> M: ...


class Actor[M](Receiver[M], ABC):
    """The base class of actors. An actor has its own state and handles one message of type M at a time.

    Subclasses need not call `super().__init__()`. All hooks run in the actor's own task.
    """

    __slots__ = ("__weakref__", "context")

    context: Context[M]
    """The actor's own context, set before `on_start`. It has no asker, so its `reply` does nothing."""

    stop_timeout: ClassVar[float | None] = 5.0
    """Seconds until `on_stop` is cancelled, and at a restart the children; None means no limit."""

    mailbox: ClassVar[Mailbox | None] = None
    """How many messages may wait, and what happens to further ones. None: as the system says."""

    supervision: ClassVar[Supervision | None] = None
    """What happens when the actor fails and `on_error` returns False. None: as the system says, else it
    stops."""

    async def on_start(self) -> None:
        """Called once, before the first message. If it raises, `spawn` raises ActorStartError."""

    async def on_stop(self) -> None:
        """Called once, after the last message and after the children have stopped."""

    def on_error(self, exc: Exception) -> bool | Awaitable[bool]:
        """Called after `receive` raised. Return True to keep the actor and its state.

        After False, `supervision` decides; without it, the actor stops. Unless a subclass decides otherwise,
        the failure of another actor that this one has asked is no reason to stop. May be `async`.
        """
        return isinstance(exc, (ActorFailedError, ActorUnavailableError, AskTimeoutError))

    async def on_child_stopped(self, child: ActorRef[Any], exc: Exception | None) -> None:
        """Called after a child has stopped. `exc` is the exception that stopped it, or None."""

    async def on_terminated(self, event: Terminated) -> None:
        """Called once for each actor that this one watches (`ctx.watch`), when that actor has ended."""

    @abstractmethod
    async def receive(self, msg: M, ctx: Context[M]) -> None:
        """Handles one message. The next one waits until this returns.

        If it raises, the asker gets ActorFailedError, and `on_error` decides whether the actor continues. An
        ApplicationError reaches the asker as it is, and the actor continues.
        """


@dataclass(frozen=True, slots=True)
class Terminated:
    """An actor has ended, or its node cannot be reached."""

    ref: ActorRef[Any]
    reason: Literal["stopped", "failed", "unknown", "unreachable"]
    """`unknown`: there was no such actor. `unreachable`: there is no connection to its node, so the actor may
    still run."""
    text: str = ""
    """The exception or the problem of the connection, for people."""


class Request[R]:
    """An optional base class of messages whose reply is an R: type checkers then know the type of `ask`."""

    __slots__ = ()

    if TYPE_CHECKING:
        # Connects the type of a message with the type of its reply; see `ActorRef.ask`.
        def _asked(self) -> tuple[Self, R]: ...
        # Without this, a reply of any type would fit; see `Context.reply`.
        def _answered(self, reply: R, /) -> None: ...


class Question[M, R](Protocol):
    """A `Request[R]` that is also an M. This replaces an intersection type, which Python does not have."""

    def _asked(self) -> tuple[M, R]: ...


class ActorRef[M](ABC):
    """A reference to an actor on this or another node. Refs with the same name and node are equal.

    It stays valid after the actor has stopped: if another actor gets the name, the ref reaches that one.
    """

    __slots__ = ("__weakref__", "address")

    address: str
    """The actor's name, or `@` and a number for an actor without a name. Unique on its node."""

    @property
    def name(self) -> str | None:
        """The name that `spawn` gave the actor; None if it has none."""
        return None if self.address.startswith("@") else self.address

    @property
    @abstractmethod
    def node_id(self) -> str | None:
        """The id of the actor's node; None in a system without a cluster."""

    @abstractmethod
    async def send(self, msg: M) -> None:
        """Puts the message in the actor's mailbox. Messages of one sender arrive in the order sent.

        Never raises because of the receiver: a message that cannot be delivered becomes a dead letter. Raises
        SerializationError or MessageTooLargeError if the message cannot be sent to another node, and
        RuntimeError outside the event loop of the ref's system. Both are the sender's fault; nothing was sent.
        """

    @overload
    async def ask[R](self, msg: Question[M, R], *, timeout: float | None = 5.0) -> R: ...
    # If the caller expects another type than R, mypy tries the next overload. This one keeps it from `Any`
    # below.
    @overload
    async def ask(self, msg: Question[M, Any], *, timeout: float | None = 5.0) -> object: ...
    @overload
    async def ask(self, msg: M, *, timeout: float | None = 5.0) -> Any: ...
    def ask(self, msg: Any, *, timeout: float | None = 5.0) -> Coroutine[Any, Any, Any]:
        """Sends the message and returns the reply. Waits at most `timeout` seconds; None means no limit.

        The actor's fault: ActorFailedError if it raised, ActorStoppedError if it stopped. An ApplicationError
        arrives as its own class.

        The caller's fault, and nothing was sent: ActorNotFoundError if no actor has that name, ReentrancyError
        if an actor asks itself, SerializationError or MessageTooLargeError if the message cannot be sent,
        TypeError or ValueError for a wrong timeout, and RuntimeError outside the event loop of the ref's
        system.

        The fault of load or network: NotExecutedError if the message was not handled, and AskTimeoutError or
        NodeUnreachableError if it may have been. `error.effect` says which, for every error.
        """
        # `checked_timeout` accepts all of these, too; this saves most callers the call.
        if timeout is not None and not (timeout.__class__ is float and 0.0 <= timeout <= SECONDS_MAX):
            timeout = checked_timeout(timeout)
        return self._ask(msg, timeout)

    @abstractmethod
    def _ask(self, msg: M, timeout: float | None) -> Coroutine[Any, Any, Any]: ...

    @abstractmethod
    async def terminated(self) -> Terminated:
        """Waits until the actor has ended, and returns how. Returns at once if there is no such actor.

        A restart of the actor is not its end. If there is no connection to its node, the call returns with
        the reason `unreachable`. Raises RuntimeError outside the event loop of the ref's system.
        """

    @property
    def _home(self) -> object:
        """The node or system of the address. Refs are equal if this and the address are equal."""
        return self.node_id

    @property
    def _incarnation(self) -> object:
        """Differs for each actor that gets this address. If this node cannot tell, it differs for each call."""
        return None

    async def _watch(self, watcher: object) -> Terminated | None:
        """Like `terminated`. May return None early if the watcher waits for the same actor in a later call."""
        return await self.terminated()

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ActorRef):
            return NotImplemented
        return self.address == other.address and self._home == other._home

    def __hash__(self) -> int:
        return hash((self.address, self._home))

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        """The ref itself, because it never changes. `dataclasses.asdict` copies the fields of messages."""
        return self

    def __str__(self) -> str:
        return self.address if self.node_id is None else f"{self.address} on node {self.node_id}"

    def __repr__(self) -> str:
        return f"<ActorRef {self}>"


class Group[M](ABC):
    """The actors that have joined a group, on all nodes. `system.group(name)` returns it.

    An actor leaves by itself when it ends or its node is lost. Each node learns of the changes on the others a
    moment later. Raises RuntimeError outside the event loop of its system.
    """

    __slots__ = ("__weakref__", "name")

    name: str

    @abstractmethod
    def join(self, ref: ActorRef[M]) -> None:
        """Adds an actor of this node. Has no effect if it has joined already, or has ended.

        Raises ValueError for an actor of another node, and if 10,000 actors of this node have joined.
        """

    @abstractmethod
    def leave(self, ref: ActorRef[M]) -> None:
        """Removes an actor of this node. Has no effect if it is no member."""

    @property
    @abstractmethod
    def refs(self) -> tuple[ActorRef[M], ...]:
        """All members that are known here, in the same order on every node."""

    @abstractmethod
    def next(self) -> ActorRef[M]:
        """The members in turn. Raises ActorNotFoundError if there is none."""

    @abstractmethod
    def by_key(self, key: str | bytes | int) -> ActorRef[M]:
        """The member for this key: the same one on every node that knows the same members.

        When a member comes or leaves, only the keys that it gets or had move. Raises ActorNotFoundError if
        there is no member, and TypeError for another key.
        """

    @abstractmethod
    async def send_all(self, msg: M) -> None:
        """Sends the message to all members. Raises the errors of `ActorRef.send`."""

    @abstractmethod
    async def wait(self, count: int = 1, *, timeout: float | None = None) -> tuple[ActorRef[M], ...]:
        """Waits until the group has at least `count` members, and returns all.

        Raises TimeoutError after `timeout` seconds (None means no limit), SystemStoppedError if the system
        shuts down, and TypeError or ValueError for a wrong argument.
        """


class Spawner(Protocol):
    """What can spawn actors: an `ActorSystem`, and the `Context` of an actor."""

    __slots__ = ()

    @overload
    async def spawn[**P, T](
        self, actor: Callable[P, Actor[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> ActorRef[T]: ...
    # Beside a name or a strategy, type checkers cannot check the arguments of the actor (PEP 612).
    @overload
    async def spawn[T](
        self,
        actor: Callable[..., Actor[T]],
        /,
        *args: Any,
        name: str | None,
        supervision: Supervision | None = None,
        **kwargs: Any,
    ) -> ActorRef[T]: ...
    @overload
    async def spawn[T](
        self, actor: Callable[..., Actor[T]], /, *args: Any, supervision: Supervision | None, **kwargs: Any
    ) -> ActorRef[T]: ...
    def spawn(
        self,
        actor: Callable[..., Actor[Any]],
        /,
        *args: Any,
        name: Any = None,
        supervision: Any = None,
        **kwargs: Any,
    ) -> Coroutine[Any, Any, ActorRef[Any]]:
        """Constructs `actor(*args, **kwargs)`, runs its `on_start`, and returns a ref to it.

        An actor that another one spawns, with `ctx.spawn`, is its child and stops before it does.
        `supervision` says what happens when the actor fails: `Restart()`, for example. Without it the class
        decides with its own `supervision`, and then the system's; without all three the actor stops.

        The actor's fault: ActorStartError if its constructor or `on_start` raises. The caller's fault:
        NameTakenError, ValueError for an invalid name or an object that was spawned before, TypeError if
        `actor` does not create a usable Actor, SystemStoppedError after `shutdown`, ActorStoppedError if the
        parent has stopped, and RuntimeError in another event loop. After an error or a cancellation there is no
        new actor.
        """
        return self._spawn(actor, args, name, supervision, kwargs)

    @abstractmethod
    def _spawn(
        self,
        actor: Callable[..., Actor[Any]],
        args: tuple[Any, ...],
        name: str | None,
        supervision: Supervision | None,
        kwargs: dict[str, Any],
        /,
    ) -> Coroutine[Any, Any, ActorRef[Any]]: ...


class System(Spawner, Protocol):
    """The part of `ActorSystem` that actors use, as the type of `Context.system`."""

    @property
    def node_id(self) -> str | None: ...
    @overload
    async def lookup(self, name: str, actor: None = None, *, timeout: float | None = 2.0) -> ActorRef[Any]: ...
    @overload
    async def lookup[T](
        self, name: str, actor: type[Receiver[T]], *, timeout: float | None = 2.0
    ) -> ActorRef[T]: ...
    @overload
    def group(self, name: str, actor: None = None) -> Group[Any]: ...
    @overload
    def group[T](self, name: str, actor: type[Actor[T]]) -> Group[T]: ...
    async def stop(self, ref: ActorRef[Any], *, timeout: float | None = 5.0) -> None: ...
    async def shutdown(self) -> None: ...


class Context[M](Spawner, ABC):
    """Passed to `receive` with each message: replies to its asker, spawns children, stops the actor.

    It may be kept and used after `receive` has returned.
    """

    __slots__ = ()

    @property
    @abstractmethod
    def self_ref(self) -> ActorRef[M]:
        """The ref of this actor, which it can give to others."""

    @property
    @abstractmethod
    def system(self) -> System:
        """The system that runs this actor."""

    @overload
    def reply(self, value: object) -> None: ...
    @overload
    def reply[R](self, value: R, to: Request[R]) -> None: ...
    @abstractmethod
    def reply(self, value: object, to: object = None) -> None:
        """Replies to the ask, now or later. Only the first reply counts. Does nothing without an ask.

        If you pass the message as `to`, type checkers compare the value with its `Request[R]`. `to` has no
        other effect.
        """

    @abstractmethod
    def stop(self) -> None:
        """Stops this actor after the current message. Queued asks fail; other messages are dead letters."""

    @abstractmethod
    def watch(self, ref: ActorRef[Any]) -> None:
        """Calls this actor's `on_terminated` once, when the other one has ended: at once if it does not exist.

        The other actor may be on any node. A second watch of the same actor has no effect until then. The next
        actor with its name needs a watch of its own. Raises TypeError for anything but a ref.
        """

    @abstractmethod
    def unwatch(self, ref: ActorRef[Any]) -> None:
        """Ends a watch. `on_terminated` is not called for it any more."""

    @abstractmethod
    def send_after(self, delay: float, msg: M) -> Timer:
        """Sends `msg` to this actor after `delay` seconds, unless the timer is cancelled or the actor ends.

        Raises TypeError or ValueError for a wrong delay, as the next two do.
        """

    @abstractmethod
    def send_every(self, interval: float, msg: M) -> Timer:
        """Sends `msg` to this actor every `interval` seconds.

        The rate is fixed: how long the actor takes does not delay the next message. Messages that are due while
        the event loop is blocked are left out. So are those that are due while the last one still waits in a
        mailbox that has a size. For a fixed pause between two messages, call `send_after` in `receive`.
        """

    @abstractmethod
    def send_when_idle(self, seconds: float, msg: M) -> Timer:
        """Sends `msg` to this actor when it has handled no message for `seconds` seconds, and again after each
        further such time."""


class Timer(Protocol):
    """Messages that an actor sends to itself later. They end with the actor."""

    def cancel(self) -> None:
        """Sends no further message. One that is in the mailbox already stays there."""

    @property
    def is_over(self) -> bool:
        """Whether no further message will come."""
        ...


type Operation = Literal["send", "ask", "receive", "enqueue", "work"]

type Interceptor = Callable[[Operation, ActorRef[Any], Any], AbstractContextManager[object]]
"""Called with the operation, the receiver and the message. The operation runs inside the result.

For `enqueue` and `work`, it gets the actor that has enqueued a job, and the job."""

type Progress = Literal["still queued", "still being handled", "handled without a reply"]
"""The progress of an asked message, as the text of AskTimeoutError reports it."""


class Asker(Protocol):
    """One open ask, from this process or from another node.

    `reply` and `fail` never raise. Call one of them, once, right after `done` has returned False.
    """

    progress: Progress
    """Updated by the actor's cell."""

    def done(self) -> bool:
        """True after a reply, a failure, a cancellation or the deadline. The message is then skipped."""
        ...

    def reply(self, value: object, /) -> None: ...

    def fail(self, error: CastyError | ApplicationError, /) -> None: ...


type Envelope = tuple[Any, Asker | None]
"""An item of a mailbox: a message and its asker, or None. A plain tuple, because each message needs one."""
