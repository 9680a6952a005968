"""`StateMachine`, the class of users' state machines, and `StateMachines`, all of them on one node."""

from __future__ import annotations

import inspect
import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final, cast

from casty.base.arguments import checked_callable
from casty.base.exceptions import safe_exception
from casty.base.threads import run_in_thread
from casty.errors import CommandRefusedError, SerializationError
from casty.log.divergence import Difference, ResultChecks
from casty.log.requests import REPLICAS, RESULTS, SESSIONS, ClientRequest
from casty.log.snapshot_data import (
    Chunks,
    Contents,
    Read,
    SnapshotData,
    State,
    as_bytes,
    as_failure,
    read_chunks,
)
from casty.raft.types import Index, Millis, Term
from casty.replicated.lease_table import LEASES, LeaseTable
from casty.replicated.sessions import Limits, Response, Sessions, Status
from casty.replicated.store import ActorStore
from casty.runtime.message_types import argument_types
from casty.values.packing import pack

RETIRED: Final = "$retired:"
"""In a snapshot, this and the name of a machine stand for its dropped state (spec REQUEST-5)."""

type ApplyCallback = Callable[[Any], object] | Callable[[Any, LogPosition], object]
"""Gets each committed command, in log order, and its position if it has a second parameter. May be async."""

type CreateSnapshot = Callable[[], State | Awaitable[State]]
type RestoreSnapshot = Callable[[bytes], object]


@dataclass(frozen=True, slots=True)
class LogPosition:
    """The place of a command in the log. All members see the same."""

    index: int
    """Unique, and rises with each command, so it serves as a fencing token."""
    term: int
    time: float
    """Seconds since 1970 by the clock of the leader that appended the command. It never decreases."""


class StateMachine[C, R](ABC):
    """State that every member of a cluster has, changed by commands of type C with results of type R.

    Pass an object of it to `DistributedActorSystem.replicate`, on every member. All methods must be
    deterministic: the same commands in the same order give the same state and results on every member. So they
    use no clock, no random numbers, no files and nothing that other code changes. Each may be async.
    """

    __slots__ = ("__weakref__",)

    @abstractmethod
    def apply(self, command: C, at: LogPosition, /) -> R:
        """Applies one command and returns its result, which `execute` returns to the caller.

        If it raises, the caller gets ApplyError. The changes that it made before stay, on every member. But an
        error of the computer, such as OSError or MemoryError, is no result: it stops this member.
        """

    @abstractmethod
    def snapshot(self) -> State | Awaitable[State]:
        """The whole state as bytes, or a function that makes the bytes of a copy in another thread.

        See `DiskStateMachine` for a state that is too large for that.
        """

    @abstractmethod
    def restore(self, data: bytes, /) -> Awaitable[None] | None:
        """Replaces the whole state by that of a snapshot."""

    def kind_of(self, command: C) -> str:
        """The name of a command in warnings about a slow `apply`. By default, the name of its class."""
        return _type_name(command)


class DiskStateMachine[C, R](StateMachine[C, R]):
    """A state machine with a state that is larger than the memory: it keeps the state in files or a database.

    Its snapshots are written and restored in chunks, and no node ever holds a whole one in memory. Begin with
    an empty state at each start of the program: Casty restores the latest snapshot, and applies what came after
    it.

    To refuse a command, `apply` raises CommandRefusedError. Every other exception stops this member, because it
    may come from this member's disk.
    """

    __slots__ = ()

    @abstractmethod
    def snapshot(self) -> Iterator[bytes]:
        """The whole state in chunks of any size, for example of a megabyte.

        The first chunk is taken before the next command is applied, the others in another thread while commands
        are applied. So open a view that later commands do not change, such as a read transaction, before the
        first chunk. This may be a generator.
        """

    @abstractmethod
    def restore_chunks(self, chunks: Iterator[bytes], /) -> None:
        """Replaces the whole state by that of a snapshot. The chunks may have other sizes than before.

        It runs in another thread, and no command is applied meanwhile.
        """

    def restore(self, data: bytes, /) -> None:
        """Restores a state that is in memory."""
        self.restore_chunks(iter((data,)))


def _type_name(command: object) -> str:
    return type(command).__qualname__


@dataclass(slots=True)
class Functions:
    """The functions of one state machine; None for those that are not set yet."""

    apply: Callable[[Any, LogPosition], object] | None = None
    create: CreateSnapshot | None = None
    restore: RestoreSnapshot | None = None
    kind_of: Callable[[Any], str] = _type_name
    types: tuple[type, ...] | None = None
    """The types of its commands; None for any."""
    restore_chunks: Callable[[Iterator[bytes]], None] | None = None
    """For a `DiskStateMachine`, instead of `restore`."""


class StateMachines:
    """The state machines of this node by name, the sessions of their clients, and the time of the log.

    The machine with the empty name consists of the callbacks that `set_apply_callback` and
    `set_snapshot_callbacks` were given.
    """

    def __init__(self) -> None:
        self.time = Millis(0)
        """The highest time of a request up to now (spec REQUEST-3)."""
        self.sessions = Sessions()
        self.results = ResultChecks()
        self.leases = LeaseTable()
        self.actors = ActorStore()
        self.on_difference: Callable[[Difference], None] = lambda difference: None
        """Called when a check has found another result here than on the leader."""
        self.on_restored: Callable[[], None] = lambda: None
        """Called when a snapshot has replaced the state."""
        self.on_command: Callable[[Index, ClientRequest], None] | None = None
        """For `casty.testing`: called with each request that a state machine gets."""
        self.schema: Callable[[], int] = lambda: 0
        """The checksum of this node's schema."""
        self.old_until: float = math.inf
        """The entries up to this one were committed before this node started."""
        self.is_active = False
        """Whether the user has given this node a state machine or a class of replicated actors."""
        self._functions = {
            LEASES: Functions(
                lambda command, at: self.leases.apply(command, at.index),
                self.leases.snapshot,
                self.leases.restore,
                lambda command: LEASES,
            ),
            REPLICAS: Functions(
                lambda runs, at: self.actors.apply(runs, self.sessions, self.time),
                self.actors.snapshot,
                lambda data: self.actors.restore(iter((data,))),
                restore_chunks=self.actors.restore,
            ),
        }
        self._used: set[str] = set()
        """The machines that have ever got a command. Snapshots leave the others out (spec REQUEST-5)."""
        self._actor_names: set[str] = set()
        self.retired: set[str] = set()
        self.dropped: set[str] = set()
        """The retired machines that have ever got a command."""
        self._callbacks: tuple[object, object, object] = (None, None, None)
        """What the two setters were given: apply, create and restore."""

    def set_apply_callback(self, callback: ApplyCallback) -> None:
        """Sets the callback once, because two would each get a part of the commands. The same one again has no
        effect."""
        _check_callables("set_apply_callback", callback)
        if callback != self._callbacks[0]:
            self._refuse_second("set_apply_callback", self._callbacks[:1], callback)
            apply = _with_position(callback)
            self._callbacks = callback, *self._callbacks[1:]
            self._named("").apply = apply
            self.is_active = True

    def set_snapshot_callbacks(self, create: CreateSnapshot, restore: RestoreSnapshot) -> None:
        """Sets both callbacks once."""
        _check_callables("set_snapshot_callbacks", create, restore)
        if (create, restore) != self._callbacks[1:]:
            self._refuse_second("set_snapshot_callbacks", self._callbacks[1:], create, restore)
            _check_call(create)
            _check_call(restore, "data")
            self._callbacks = self._callbacks[0], create, restore
            functions = self._named("")
            functions.create, functions.restore = create, restore

    def _refuse_second(self, setter: str, old: tuple[object, ...], *new: object) -> None:
        if any(callback is not None for callback in old):
            msg = f"{setter}() was called before, with {_listed(old)}; it cannot become {_listed(new)}"
            raise RuntimeError(msg)

    def add(self, name: str, machine: StateMachine[Any, Any]) -> None:
        """Adds a state machine. Raises ValueError for a name that is taken, and TypeError if its methods
        cannot be called."""
        self.require_free(name)
        _check_call(machine.apply, "command", "at")
        _check_call(machine.snapshot)
        _check_call(machine.restore, "data")
        self._functions[name] = Functions(
            machine.apply, machine.snapshot, machine.restore, machine.kind_of, argument_types(machine.apply)
        )
        if isinstance(machine, DiskStateMachine):
            self._functions[name].restore_chunks = machine.restore_chunks
        self.is_active = True

    def add_actors(self, name: str) -> None:
        """Notes the name of a class of replicated actors."""
        self._actor_names.add(name)
        self.is_active = True

    def require_free(self, name: str) -> None:
        """Raises ValueError if a state machine or a class of replicated actors has the name, or had it."""
        if self.knows(name) or name in self._actor_names:
            msg = f"there is already a state machine {name!r}; each needs a name of its own"
            raise ValueError(msg)

    def retire(self, name: str) -> None:
        """Drops the commands and the state of a machine that this version no longer has. Raises ValueError for
        a name that is taken."""
        if self.applies(name) or name in self._actor_names:
            msg = f"there is a state machine {name!r}; call either replicate() or retire() with a name"
            raise ValueError(msg)
        self.retired.add(name)

    def is_local_error(self, name: str, error: BaseException) -> bool:
        """Whether other members may have applied the command without this error of `apply` (spec COMMIT-9)."""
        is_on_disk = self._functions[name].restore_chunks is not None
        return not isinstance(error, CommandRefusedError) and (is_on_disk or _is_of_computer(error))

    def check(self, name: str, command: object) -> None:
        """Raises SerializationError if the state machine takes no commands of this type.

        Otherwise the command would stay in the log, and usually have no effect.
        """
        functions = self._functions.get(name)
        if functions is None or functions.types is None or isinstance(command, functions.types):
            return
        expected = " or ".join(each.__qualname__ for each in functions.types)
        msg = f"state machine {name!r} takes commands of type {expected}, not {_type_name(command)}"
        raise SerializationError(msg)

    def _named(self, name: str) -> Functions:
        return self._functions.setdefault(name, Functions())

    @property
    def names(self) -> list[str]:
        """The names of those that apply commands, `$leases` among them."""
        return [name for name, functions in self._functions.items() if functions.apply is not None]

    def applies(self, name: str) -> bool:
        """Whether this node can apply commands for that machine."""
        return name in self._functions and self._functions[name].apply is not None

    def knows(self, name: str) -> bool:
        """Whether this node can handle requests for that name now."""
        return name in (SESSIONS, RESULTS) or self.applies(name) or name in self.retired

    def answer(self, index: Index, request: ClientRequest) -> Response | None:
        """The response to a request that no state machine gets; None if it must be applied."""
        if request.machine == SESSIONS:
            self.sessions.open(index, self.time, Limits.read(request.command))
            return Response(Status.OK, pack(index))
        if request.machine == RESULTS:
            difference = self.results.compare(request.command, self.schema(), is_old=index <= self.old_until)
            if difference is not None:
                self.on_difference(difference)
            return Response(Status.OK, pack(None))
        response = self.sessions.earlier_response(request, self.time) if request.session else None
        if response is None and request.machine in self.retired:
            self.dropped.add(request.machine)
            return self.leave_out(request, f"state machine {request.machine!r} is retired")
        if response is None and self.on_command is not None:
            self.on_command(index, request)
        return response

    def leave_out(self, request: ClientRequest, why: str) -> Response:
        """Answers a new request without applying it. It uses up its serial, so its client does not repeat
        it."""
        response = Response(Status.FAILED, why.encode())
        if request.session:
            self.sessions.executed(request, response)
        self.results.clear()  # a check in the log may include the result of a member that has applied it
        return response

    def apply(self, name: str, command: object, at: LogPosition) -> object:
        """Calls the machine. The result may be awaitable."""
        apply = self._functions[name].apply
        assert apply is not None, "`applies` was asked first"
        self._used.add(name)
        return apply(command, at)

    def kind_of(self, name: str, command: object) -> str:
        """What kind of command the machine has got, for people."""
        return self._functions[name].kind_of(command)

    def restores(self, name: str) -> bool:
        """Whether this node can restore the state of that machine."""
        if name.startswith(RETIRED):
            return not self.applies(name.removeprefix(RETIRED))
        return name in self.retired or self._named(name).restore is not None

    @property
    def saves(self) -> bool:
        """Whether snapshots are possible: each of the user's machines that applies commands can save its
        state."""
        every = [functions for name, functions in self._functions.items() if not name.startswith("$")]
        lacks = any(functions.apply is not None and functions.create is None for functions in every)
        return not lacks and (
            bool(self._actor_names) or any(functions.create is not None for functions in every)
        )

    def position(self, index: Index, term: Term, time: Millis) -> LogPosition:
        """The position of a request. Its time becomes that of the log, unless a later one came before."""
        self.time = max(self.time, time)
        return LogPosition(index, term, self.time / 1000)

    # --------------------------------------------------------------------------------------------- snapshots

    async def snapshot(self) -> SnapshotData:
        """The whole state, to be written in another thread."""
        states: dict[str, State] = {RETIRED + name: b"" for name in self.dropped}
        for name, functions in sorted(self._functions.items()):
            if functions.apply is not None and functions.create is not None and self._has_state(name):
                made = functions.create()
                made = await made if inspect.isawaitable(made) else made
                made = _of_now(made)
                if made or name != LEASES:  # nodes without leases can then read the snapshot
                    states[name] = made
        return SnapshotData(
            self.time, self.sessions.dump() if self.sessions else None, dict(sorted(states.items()))
        )

    def _has_state(self, name: str) -> bool:
        """Whether a snapshot needs the state of this machine. One that never got a command would keep versions
        without it from reading the snapshot. The only machine of `casty node` is always there (spec KV-5)."""
        return name in self._used or name == LEASES or (name == "" and {*self.names} == {"", LEASES, REPLICAS})

    async def restore(self, read: Read, contents: Contents) -> None:
        """Replaces the whole state by that of a snapshot, whose header was read. `restores` was asked first.

        Raises what the machines raise, and ValueError for invalid sessions.
        """
        self.time, sessions = contents.time, contents.sessions
        self.sessions = Sessions.load(sessions) if sessions is not None else Sessions()
        self.results = ResultChecks()
        self._used = contents.states.keys() - self.retired
        self.dropped = {name.removeprefix(RETIRED) for name in contents.states} & self.retired
        if REPLICAS not in contents.states:
            self.actors.restore(iter(()))
        for name, (offset, size) in ({LEASES: (0, 0)} | contents.states).items():
            if name in self.retired or name.startswith(RETIRED):
                continue
            functions = self._named(name)
            if functions.restore_chunks is not None:
                await run_in_thread(_restore_chunks, functions.restore_chunks, read_chunks(read, offset, size))
                continue
            assert functions.restore is not None, "`restores` was asked first"
            done = functions.restore(await run_in_thread(read, offset, size) if size else b"")
            if inspect.isawaitable(done):
                await done
        self.actors.notify_all()
        self.on_restored()


_OF_COMPUTER: Final = (OSError, MemoryError, RecursionError, ImportError, SystemError)
_OF_DATABASE: Final = frozenset({"OperationalError", "InterfaceError", "InternalError"})
"""The names that PEP 249 gives to the errors of a database that its user has not caused."""


def _is_of_computer(error: BaseException, depth: int = 8) -> bool:
    """Whether the error, its cause, or an error in its group comes from the computer and not from the
    command."""
    if not depth:
        return False
    names = [cls.__name__ for cls in type(error).__mro__]
    if isinstance(error, _OF_COMPUTER) or not _OF_DATABASE.isdisjoint(names) or names[0] == "DatabaseError":
        return True
    cause = error.__cause__ if error.__suppress_context__ else error.__context__
    group = (
        cast("BaseExceptionGroup[BaseException]", error).exceptions
        if isinstance(error, BaseExceptionGroup)
        else ()
    )
    return any(_is_of_computer(safe_exception(each), depth - 1) for each in (cause, *group) if each is not None)


def _of_now(state: object) -> State:
    """The state between two commands: takes the first chunk of an iterator, so that it opens its view."""
    if isinstance(state, Iterator):
        chunks = cast("Iterator[bytes]", state)
        return chain((next(chunks, b""),), chunks)
    return cast("Callable[[], Chunks]", state) if callable(state) else as_bytes(state)


def _restore_chunks(restore: Callable[[Iterator[bytes]], None], chunks: Iterator[bytes]) -> None:
    """Calls the function of the user. Its exceptions must not end the thread or the program."""
    try:
        restore(chunks)
    except BaseException as error:
        failure = as_failure(safe_exception(error))
    else:
        return
    raise failure


def _with_position(callback: Callable[..., object]) -> Callable[[Any, LogPosition], object]:
    """The callback, called with the position only if it has a second parameter without a default."""
    try:
        parameters = list(inspect.signature(callback).parameters.values())
    except (TypeError, ValueError):  # some functions written in C have no signature
        parameters = []
    needed = [each for each in parameters if each.kind in _POSITIONAL and each.default is each.empty]
    if len(needed) > 1:
        _check_call(callback, "command", "at")
        return callback
    _check_call(callback, "command")
    return lambda command, at: callback(command)


def _check_call(function: Callable[..., object], *arguments: str) -> None:
    """Raises TypeError if the function cannot be called with these arguments.

    Otherwise every command would fail, and a wrong `restore` would only be found when a node needs it.
    """
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):  # some functions written in C have no signature
        return
    try:
        signature.bind(*arguments)
    except TypeError as error:
        msg = f"{function!r:.100} cannot be called with ({', '.join(arguments)}): {error}"
        raise TypeError(msg) from None


_POSITIONAL: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


def _check_callables(setter: str, *callbacks: object) -> None:
    for callback in callbacks:
        checked_callable(f"what {setter}() is given", callback)


def _listed(callbacks: tuple[object, ...]) -> str:
    return " and ".join(f"{callback!r:.100}" for callback in callbacks)
