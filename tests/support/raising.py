"""Exceptions that user code may raise, and the ways to raise them, for tests of error handling."""

import asyncio
from collections.abc import Callable
from typing import Any

from casty.actor import Context
from tests.support import UnprintableError
from tests.support.actors import Noted


class OutcomeError(BaseException):
    """An exception that does not derive from `Exception`, like those with which pytest fails or
    skips a test.
    """


class MuteError(BaseException):
    """An exception whose `str()` and `repr()` raise a `BaseException`."""

    def __str__(self) -> str:
        raise OutcomeError

    __repr__ = __str__


class StuckError(Exception):
    """An exception that can be neither copied nor pickled."""

    def __init__(self, one: int, two: int) -> None:
        super().__init__("stuck")

    def __reduce__(self) -> Any:
        raise TypeError("no copies")


class Text(str):
    """A string that raises when it is indexed or sliced."""

    __slots__ = ()

    def __getitem__(self, key: object) -> Any:
        raise OutcomeError


class OddError(Exception):
    def __str__(self) -> str:
        return Text("odd")


class FalseError(Exception):
    """An exception that is falsy, like an empty collection. `logging` mistakes it for no exception at all."""

    def __len__(self) -> int:
        return 0


class UndecidedError(Exception):
    """An exception that raises when it is compared or tested for truth, as a NumPy array does."""

    def __bool__(self) -> bool:
        raise OutcomeError

    __eq__ = __bool__
    __hash__ = None


class ClosedError(Exception):
    """An exception that raises on every attribute access."""

    def __getattribute__(self, name: str) -> Any:
        raise OutcomeError


def recurse() -> None:
    recurse()


def recursion_error() -> BaseException:
    try:
        recurse()
    except RecursionError as error:
        return error
    raise AssertionError


EXCEPTIONS: dict[str, Callable[[], BaseException]] = {
    "ValueError": lambda: ValueError("oh"),
    "surrogate": lambda: ValueError("\udcff"),
    "GeneratorExit": GeneratorExit,
    "CancelledError": asyncio.CancelledError,
    "OutcomeError": OutcomeError,
    "StopIteration": lambda: StopIteration(1),
    "StopAsyncIteration": StopAsyncIteration,
    "RecursionError": recursion_error,
    "MemoryError": MemoryError,
    "ExceptionGroup": lambda: ExceptionGroup("several", [ValueError(1), KeyError(2)]),
    "BaseExceptionGroup": lambda: BaseExceptionGroup("several", [KeyboardInterrupt(), GeneratorExit()]),
    "UnprintableError": UnprintableError,
    "MuteError": MuteError,
    "StuckError": lambda: StuckError(1, 2),
    "OddError": OddError,
    "TimeoutError": TimeoutError,
    "FalseError": FalseError,
    "UndecidedError": UndecidedError,
}
WAYS = ["at once", "later", "thrown in"]
"""When an actor raises: before its first await (an ask may run that part inline), after it, or from it."""


async def do_raise(error: BaseException, way: str) -> None:
    """Raise `error` at the moment that `way`, one of `WAYS`, selects."""
    if way == "later":
        await asyncio.sleep(0)
    if way == "thrown in":
        await Throwing(error)
    raise error


class Throwing:
    """An awaitable that suspends once, and raises `error` when it is resumed."""

    def __init__(self, error: BaseException) -> None:
        self.error = error

    def __await__(self) -> Any:
        yield
        raise self.error


class Raising(Noted):
    """An actor that raises `error` on the message "raise". Its `on_error` returns `verdict`."""

    def __init__(self, error: BaseException, way: str, *, verdict: bool = False) -> None:
        super().__init__([])
        self.error = error
        self.way = way
        self.verdict = verdict

    def on_error(self, exc: Exception) -> bool:
        assert isinstance(exc, Exception)
        return self.verdict

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        if msg == "raise":
            await do_raise(self.error, self.way)
        else:
            await super().receive(msg, ctx)
