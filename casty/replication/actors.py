"""`ReplicatedActor`, the class of users' replicated actors, and `EntityType`, all of them with one name.

How it works. A family is one state machine. Its commands are [key, message] (spec REPLICA-1). Each member
gives the message to its own replica of the actor with that key. So `receive` runs on every member, and must do
the same there.

Most actors of a large family are idle. They are kept as the bytes of their state, and become objects when a
message comes. A snapshot encodes only those that got a message since the last one.

What must never happen: a member handles a message with another state than the others. So `receive` cannot wait
(`casty.runtime.no_await`), and a state that cannot be restored ends Raft on this node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import batched
from random import Random
from types import MemberDescriptorType
from typing import Any, Final, NoReturn, Protocol, TypeGuard, cast, get_origin

from casty.actor import Actor, ActorRef, Context, Request, System
from casty.base.exceptions import ENDS_PROGRAM, for_log, safe_exception, text_of
from casty.base.threads import run_in_thread
from casty.errors import SerializationError, StorageError
from casty.replication.machines import LogPosition, StateMachine
from casty.replication.sessions import Response, Status
from casty.runtime.construction import construct
from casty.runtime.hooks import HOOKS
from casty.runtime.message_types import message_types
from casty.runtime.no_await import WAITS, run_without_await
from casty.wire.packing import array_of_packed, pack, split_array, unpack

logger = logging.getLogger(__name__)

ENCODED_AT_ONCE = 64
"""So many actors are saved before other tasks run."""

PACKED_AT_ONCE = 1024
"""So many saved actors are packed before other threads run."""


class Query[R](Request[R]):
    """A request that changes nothing. A replicated actor answers it without an entry in the log.

    One member handles it, after a read barrier: the answer misses nothing that was done before the call.
    """

    __slots__ = ()


def is_query(message: object) -> TypeGuard[Query[Any]]:
    """Whether the message changes nothing."""
    return isinstance(message, Query)


class ReplicatedActor[M](Actor[M]):
    """An actor that every member of a cluster has, with the same state. It survives the loss of a minority.

    `DistributedActorSystem.replicate("account", Account)` declares it on every member. Then
    `lookup("account/42")` on any node gives the ref of one account, and its first message creates it. Each
    message goes through the log and takes effect exactly once, whatever fails.

    Every member handles it, so `receive` must do the same everywhere. It uses only its state, the message and
    `self.context`: no clock, no other random numbers, no files, and no order of sets. It cannot wait: `ask`,
    `send`, `sleep` and `spawn` raise RuntimeError. It replies before it returns; otherwise the reply is None.
    If it raises, the asker gets ActorFailedError, and the changes that it made before stay.

    The attributes are the state. They must be values that a message may contain, and must not share mutable
    objects. `receive` is the only hook.
    """

    __slots__ = ()

    context: ReplicatedContext[M]  # pyright: ignore[reportIncompatibleVariableOverride] (only Casty sets it)
    """What `receive` gets: also the key, the time and random numbers. Not yet there in the constructor."""

    def snapshot(self) -> Any:
        """The state as a value that a message may contain: all attributes by name."""
        return attributes(self)

    def restore(self, state: Any) -> None:
        """Sets the state to that of a snapshot, after the constructor."""
        for name, value in state.items():
            setattr(self, name, value)


class ReplicatedContext[M](Context[M]):
    """The context of one message for a replicated actor. All members have the same."""

    __slots__ = ("_random", "_ref", "_reply", "answer", "index", "is_stopped", "key", "time")

    def __init__(
        self, ref: ActorRef[M], key: str, index: int, time: float, encode: Callable[[object], bytes]
    ) -> None:
        self.key = key
        """What follows the slash in the name of the actor; empty if there is none."""
        self.index = index
        """The index of the message in the log. It rises with each message, so it serves as a fencing token."""
        self.time = time
        """Seconds since 1970 when the leader appended the message. It never decreases. In a query, index and
        time are those of the last command in the log."""
        self.answer: Response | None = None
        self.is_stopped = False
        self._ref = ref
        self._random: Random | None = None
        self._reply: Callable[[object], bytes] | None = encode

    @property
    def random(self) -> Random:
        """Random numbers that are the same on all members, and others for each message."""
        if self._random is None:
            self._random = Random(f"{self._ref.address} {self.index}")
        return self._random

    @property
    def self_ref(self) -> ActorRef[M]:
        return self._ref

    def reply(self, value: object, to: object = None) -> None:
        """Replies to the ask. Only the first reply counts. Raises RuntimeError after `receive` has returned."""
        if self._reply is None:
            msg = "a replicated actor can reply only before `receive` returns"
            raise RuntimeError(msg)
        if self.answer is None:
            try:
                self.answer = Response(Status.OK, self._reply(value))
            except SerializationError as error:
                self.answer = failed(SerializationError(f"the reply cannot be sent: {error}"))

    def end(self) -> Response | None:
        """Ends the time for replies, and returns the reply."""
        self._reply = None
        return self.answer

    def stop(self) -> None:
        """Removes this actor and its state after the current message. The next message creates a new one."""
        self.is_stopped = True

    @property
    def system(self) -> System:
        """Raises RuntimeError, because a replicated actor must not use it."""
        _refuse()

    def _spawn(self, *arguments: object) -> NoReturn:
        """Raises RuntimeError, as `send_after` does."""
        _refuse()

    def send_after(self, delay: float, msg: M) -> NoReturn:
        """Raises RuntimeError, because the members would handle the message at different times."""
        _refuse()

    def send_every(self, interval: float, msg: M) -> NoReturn:
        """Raises RuntimeError, like `send_after`."""
        _refuse()

    def send_when_idle(self, seconds: float, msg: M) -> NoReturn:
        """Raises RuntimeError, like `send_after`."""
        _refuse()

    def watch(self, ref: ActorRef[Any]) -> NoReturn:
        """Raises RuntimeError, because the members would learn of the end at different times."""
        _refuse()

    unwatch = watch


def _refuse() -> NoReturn:
    raise RuntimeError(WAITS)


class UnhandledMessage(TypeError):
    """A replicated actor got a message of another type than its class says."""


class Codec(Protocol):
    """Encodes and decodes values."""

    def encode(self, value: object, /) -> bytes: ...
    def decode(self, data: bytes, /) -> object: ...


class EntityType(StateMachine[Any, Response]):
    """The replicated actors with one name, by key."""

    def __init__(
        self,
        name: str,
        kind: type[ReplicatedActor[Any]],
        arguments: Mapping[str, object],
        *,
        states: Codec,
        replies: Codec,
        make_ref: Callable[[str], ActorRef[Any]],
    ) -> None:
        """`states` encodes what all members must be able to read, `replies` what askers get.

        Raises TypeError if the class cannot work, or if its arguments or attributes cannot be saved, and
        ActorStartError if its constructor raises.
        """
        self.name = name
        self.kind: type[ReplicatedActor[Any]] = get_origin(kind) or kind
        self._states = states
        self._replies = replies
        self._make_ref = make_ref
        self._accepted = message_types(kind)
        self._saved: dict[str, bytes] = {}
        """The state of each actor, except for those in `_changed`."""
        self._changed: dict[str, ReplicatedActor[Any]] = {}
        """The actors that got a message since the last snapshot."""
        for hook in HOOKS:
            if hook != "receive" and getattr(self.kind, hook) is not getattr(Actor, hook):
                msg = f"{self.kind.__qualname__} defines {hook}; the only hook of a replicated actor is receive"
                raise TypeError(msg)
        self._make: Callable[..., Any] = kind
        self._arguments = states.encode(dict(arguments))
        self._encoded("", self._new())

    def ref(self, key: str) -> ActorRef[Any]:
        """The ref of one actor."""
        return self._make_ref(address_of(self.name, key))

    # ------------------------------------------------------------------------------------------ messages

    def apply(self, command: Any, at: LogPosition, /) -> Response:
        """Gives a message to the actor with that key."""
        match command:
            case [str(key), message]:
                pass
            case _:
                msg = f"{self.name!r} is a replicated actor: use lookup() and ask()"
                raise TypeError(msg)
        try:
            actor = self._changed.get(key)
            if actor is None:
                actor = self._changed[key] = self._loaded(key)
                self._saved.pop(key, None)
        except (*ENDS_PROGRAM, StorageError):
            raise
        except BaseException as error:
            return self._note(safe_exception(error), key, message)
        response = self._handle(actor, key, message, at.index, at.time)
        if actor.context.is_stopped:
            del self._changed[key]
        return response

    def answer(self, key: str, query: Query[Any], index: int, time: float) -> Response:
        """What the actor replies to a query. An actor that no message has created answers like a new one.

        `index` and `time` are those of the last command that was applied.
        """
        actor = self._changed.get(key)
        if actor is None:
            actor = self._loaded(key)
        return self._handle(actor, key, query, index, time)

    def _handle(
        self, actor: ReplicatedActor[Any], key: str, message: object, index: int, time: float
    ) -> Response:
        actor.context = context = ReplicatedContext(self.ref(key), key, index, time, self._replies.encode)
        response = NO_REPLY
        try:
            self._check_type(message, key)
            before = attributes(actor) if is_query(message) else None
            run_without_await(actor.receive(message, context))
            if before is not None:
                _refuse_changes(actor, before)
        except ENDS_PROGRAM:
            raise
        except BaseException as error:
            response = self._note(safe_exception(error), key, message)
        return context.end() or response

    def _check_type(self, message: object, key: str) -> None:
        """Raises UnhandledMessage for a type that the class does not take, as an actor on another node does."""
        if self._accepted is not None and not isinstance(message, self._accepted):
            kinds = " or ".join(kind.__qualname__ for kind in self._accepted)
            text = f"actor {address_of(self.name, key)} takes {kinds}, not {type(message).__qualname__}"
            raise UnhandledMessage(text)

    def _note(self, error: BaseException, key: str, message: object) -> Response:
        """Logs that an actor raised, and returns the response for that."""
        where = address_of(self.name, key)
        text = "replicated actor %s raised while it handled %s"
        logger.error(text, where, type(message).__qualname__, exc_info=for_log(error))
        return failed(error)

    def kind_of(self, command: Any) -> str:
        """The type of the message, and the actor that gets it."""
        match command:
            case [str(key), message]:
                return f"{type(message).__qualname__} for {address_of(self.name, key)}"
            case _:
                return super().kind_of(command)

    # -------------------------------------------------------------------------------------------- states

    def _new(self) -> ReplicatedActor[Any]:
        arguments: Any = self._states.decode(self._arguments)
        return cast("ReplicatedActor[Any]", construct(self._make, (), arguments))

    def _loaded(self, key: str) -> ReplicatedActor[Any]:
        """The actor with its saved state, or a new one. Raises StorageError if the state cannot be used."""
        saved = self._saved.get(key)
        actor = self._new()
        if saved is not None:
            try:
                actor.restore(self._states.decode(saved))
            except Exception as error:
                where = address_of(self.name, key)
                msg = f"the state of replicated actor {where} cannot be restored: {text_of(error, repr)}"
                raise StorageError(msg) from error
        return actor

    def _encoded(self, key: str, actor: ReplicatedActor[Any]) -> bytes:
        """The bytes of the actor's state. Raises TypeError with the name of an attribute that has none."""
        state = actor.snapshot()
        try:
            return self._states.encode(state)
        except SerializationError as error:
            where, what = address_of(self.name, key), "its snapshot"
            if self.kind.snapshot is _DEFAULT_SNAPSHOT:
                what = next((f"its attribute {name!r}" for name in state if not self._saves(state[name])), what)
            msg = f"the state of replicated actor {where} cannot be saved, because of {what}: {error}"
            raise TypeError(msg) from None

    def _saves(self, value: object) -> bool:
        try:
            self._states.encode(value)
        except SerializationError:
            return False
        return True

    async def snapshot(self) -> Callable[[], bytes]:
        """Saves the actors that have changed. Other tasks run meanwhile, but no commands."""
        while self._changed:
            for key in list(self._changed)[:ENCODED_AT_ONCE]:
                self._saved[key] = self._encoded(key, self._changed[key])
                del self._changed[key]
            await asyncio.sleep(0)
        return partial(_joined, self._saved.copy())

    async def restore(self, data: bytes, /) -> None:
        """Replaces all actors by those of a snapshot."""
        self._saved, self._changed = await run_in_thread(_split, data), {}


def address_of(name: str, key: str) -> str:
    """The address of one actor of a family."""
    return f"{name}/{key}" if key else name


def failed(error: BaseException) -> Response:
    """The response for an error: its type and its text, as ActorFailedError shows them."""
    kind, text = type(error).__name__, text_of(error)
    return Response(Status.FAILED, (f"{kind}: {text}" if text else kind).encode(errors="replace"))


def attributes(actor: Actor[Any]) -> dict[str, object]:
    """The attributes that are set on the actor itself, except its context."""
    slots = {name: getattr(actor, name) for name in _slots(type(actor)) if hasattr(actor, name)}
    return slots | getattr(actor, "__dict__", {})


def _slots(kind: type) -> Iterator[str]:
    for cls in kind.__mro__:
        if cls is not Actor:
            yield from (name for name, value in vars(cls).items() if type(value) is MemberDescriptorType)


def _refuse_changes(actor: ReplicatedActor[Any], before: dict[str, object]) -> None:
    """Raises TypeError if a query has set an attribute, and takes that back."""
    after = attributes(actor)
    changed = [name for name in before | after if before.get(name, _UNSET) is not after.get(name, _UNSET)]
    for name in changed:
        if name in before:
            setattr(actor, name, before[name])
        else:
            delattr(actor, name)
    if changed:
        msg = f"a query must change nothing, but this one has set {changed[0]!r}"
        raise TypeError(msg)


def _joined(states: dict[str, bytes]) -> bytes:
    """The data of a snapshot (spec REPLICA-3). In small steps, because this thread must not stop the others."""
    return array_of_packed([pack(dict(some)) for some in batched(states.items(), PACKED_AT_ONCE)])


def _split(data: bytes) -> dict[str, bytes]:
    states: dict[str, bytes] = {}
    for some in split_array(data):
        states.update(cast("dict[str, bytes]", unpack(some)))
    return states


NO_REPLY: Final = Response(Status.OK, pack(None))
_UNSET: Final = object()
_DEFAULT_SNAPSHOT: Final = vars(ReplicatedActor)["snapshot"]
