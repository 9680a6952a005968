"""`Callbacks`: the functions by which a user applies commands, saves the state, and restores it."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final, cast

from casty.base.arguments import checked_callable
from casty.base.exceptions import safe_exception
from casty.base.threads import run_in_thread
from casty.log.apply.snapshot_format import Chunks, Extent, Read, State, as_bytes, as_failure, read_chunks

type ApplyCallback = Callable[[Any], object] | Callable[[Any, LogPosition], object]
"""Gets each committed command, in log order, and its position if it has a second parameter. May be async."""

type CreateSnapshot = Callable[[], State | Awaitable[State]]
type RestoreSnapshot = Callable[[Any], object]
"""Gets the state as bytes, or as an iterator of chunks."""


@dataclass(frozen=True, slots=True)
class LogPosition:
    """The place of a command in the log. All members see the same."""

    index: int
    """Unique, and rises with each command, so it serves as a fencing token."""
    term: int
    """The term of the leader that appended the command."""


@dataclass(frozen=True, slots=True)
class _SnapshotCallbacks:
    create: CreateSnapshot
    restore: RestoreSnapshot
    takes_chunks: bool


class Callbacks:
    """Each is set once, because two would each get a part of the commands."""

    def __init__(self) -> None:
        self.apply: Callable[[Any, LogPosition], object] | None = None
        self._given: ApplyCallback | None = None
        self._snapshots: _SnapshotCallbacks | None = None

    def set_apply(self, callback: ApplyCallback) -> None:
        """Raises RuntimeError for a second function, and TypeError for one that cannot be called."""
        _check_callables("set_apply_callback", callback)
        if self._given is None:
            self.apply = _with_position(callback)
            self._given = callback
        elif callback != self._given:
            raise _second_call("set_apply_callback", (self._given,), (callback,))

    def set_snapshots(self, create: CreateSnapshot, restore: RestoreSnapshot, *, takes_chunks: bool) -> None:
        """Raises like `set_apply`."""
        _check_callables("set_snapshot_callbacks", create, restore)
        old, new = self._snapshots, _SnapshotCallbacks(create, restore, takes_chunks)
        if old is not None and new != old:
            raise _second_call("set_snapshot_callbacks", (old.create, old.restore), (create, restore))
        _check_call(create)
        _check_call(restore, "data")
        if takes_chunks and inspect.iscoroutinefunction(restore):
            raise TypeError(f"{restore!r:.100} is async; with chunks=True, restore runs in another thread")
        self._snapshots = new

    @property
    def has_snapshots(self) -> bool:
        """Whether `set_snapshots` was called."""
        return self._snapshots is not None

    async def create(self) -> State:
        """The present state, to be written in another thread. Raises what the user's function raises."""
        assert self._snapshots is not None, "`has_snapshots` was asked first"
        made = self._snapshots.create()
        return _capture(await made if inspect.isawaitable(made) else made)

    async def restore(self, read: Read, state: Extent) -> None:
        """Replaces the state by that of a snapshot. Raises what the user's function raises."""
        assert self._snapshots is not None, "`has_snapshots` was asked first"
        restore = self._snapshots.restore
        if self._snapshots.takes_chunks:
            await run_in_thread(_restore_chunks, restore, read_chunks(read, *state))
            return
        done = restore(await run_in_thread(read, *state) if state.size else b"")
        if inspect.isawaitable(done):
            await done


def _second_call(setter: str, old: tuple[object, ...], new: tuple[object, ...]) -> RuntimeError:
    return RuntimeError(f"{setter}() was called before, with {_listed(old)}; it cannot become {_listed(new)}")


_ENVIRONMENT_ERRORS: Final = (OSError, MemoryError, RecursionError, ImportError, SystemError)
_DATABASE_ERRORS: Final = frozenset({"OperationalError", "InterfaceError", "InternalError"})
"""The names that PEP 249 gives to the errors of a database that its user has not caused."""


def is_environment_error(error: BaseException, depth: int = 8) -> bool:
    """Whether the error, its cause, or an error in its group comes from the computer and not from the
    command. Other members may then have applied the command (spec COMMIT-9)."""
    if not depth:
        return False
    names = [cls.__name__ for cls in type(error).__mro__]
    if (
        isinstance(error, _ENVIRONMENT_ERRORS)
        or not _DATABASE_ERRORS.isdisjoint(names)
        or names[0] == "DatabaseError"
    ):
        return True
    cause = error.__cause__ if error.__suppress_context__ else error.__context__
    group = (
        cast("BaseExceptionGroup[BaseException]", error).exceptions
        if isinstance(error, BaseExceptionGroup)
        else ()
    )
    return any(
        is_environment_error(safe_exception(each), depth - 1) for each in (cause, *group) if each is not None
    )


def _capture(state: object) -> State:
    """The state between two commands: takes the first chunk of an iterator, so that it opens its view."""
    if isinstance(state, Iterator):
        chunks = cast("Iterator[bytes]", state)
        return chain((next(chunks, b""),), chunks)
    return cast("Callable[[], Chunks]", state) if callable(state) else as_bytes(state)


def _restore_chunks(restore: Callable[[Iterator[bytes]], object], chunks: Iterator[bytes]) -> None:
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
