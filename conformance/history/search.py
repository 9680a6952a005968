"""Searches for a linearization of one key's operations (Wing and Gong, with Lowe's memoization).

The search picks any operation that no remaining one must precede, and backtracks if its result
contradicts the model. It caches each visited combination of completed operations and state. An operation
with an unknown outcome may take effect at any time after its call, or never. Having fewer of those left
never helps, so a combination is pruned if it was already visited with at least as many left.
"""

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from conformance.history.model import ABSENT, IMPOSSIBLE, Impossible, State, same, state_of, step
from conformance.history.operation import Operation, Scalar

CLOCK_EVERY = 256
"""The number of states visited between two checks of the deadline."""


class OutOfBudgetError(Exception):
    """The search used up its time or its states, so the result is unknown."""


@dataclass(slots=True)
class Budget:
    """The limits on time and visited states, which several searches may share."""

    deadline: float
    """The time at which to give up, on the clock of `time.monotonic`."""
    states: int
    used: int = 0

    def spend(self) -> None:
        self.used += 1
        if self.used > self.states or (self.used % CLOCK_EVERY == 0 and time.monotonic() > self.deadline):
            raise OutOfBudgetError


class Position(NamedTuple):
    """A node of the search tree: the operations linearized so far, and the resulting state of the key.

    The successful operations are numbered in call order. The first `first` of them are linearized, and so is
    number
    `first + i` if bit `i` of `done` is set.
    """

    first: int
    done: int
    state: State
    used: int
    """A bit mask of the operations of unknown outcome that have taken effect."""
    free: Scalar | Impossible
    """The result that the model gave for the search's `free` operation, or None until it is linearized."""


class Search:
    """A depth-first search for a linearization of one key's operations. An instance can be used only once."""

    def __init__(
        self,
        operations: Sequence[Operation],
        budget: Budget,
        *,
        free: Operation | None = None,
        text: str | None = None,
    ) -> None:
        """Prepare a search.

        Args:
            operations: The history of one key.
            budget: The limits on time and states.
            free: An operation whose recorded result is ignored, so that `answers` can list the legal ones.
            text: The string from `grows_to`. If given, only orders that produce it are explored.
        """
        ok = [operation for operation in operations if operation.outcome == "ok"]
        self._successful = sorted(ok, key=lambda operation: operation.called)
        self._unknown = worth_trying(operations)
        self._budget = budget
        self._free = free
        self._text = text
        self.stuck: Operation | None = None
        """The operation that blocked the search where it got furthest, which probably has the wrong result."""
        self._furthest = -1
        self._returns = [math.inf if op.returned is None else op.returned for op in self._successful]
        self._duplicate = _duplicates(self._unknown)
        self._visited: dict[tuple[int, int, State, object], list[int]] = {}
        self._rank = [math.inf if op.index is None else op.index for op in self._successful]

    def exists(self) -> bool:
        """Return whether some order explains every result. Raise `OutOfBudgetError` if the budget runs out."""
        return next(self._orders(), None) is not None

    def answers(self) -> list[Scalar | Impossible]:
        """Return each result that the `free` operation can have in a valid linearization."""
        found: list[Scalar | Impossible] = []
        for position in self._orders():
            if not any(same(position.free, other) for other in found):
                found.append(position.free)
        return found

    def _orders(self) -> Iterator[Position]:
        """Yield the final position of each complete linearization, depth first."""
        start = Position(0, 0, ABSENT, 0, None)
        if not self._successful:
            yield start
            return
        self._record_progress(start)
        stack = [self._next(start)]
        while stack:
            position = next(stack[-1], None)
            if position is None:
                stack.pop()
            elif position.first == len(self._successful):
                yield position
            elif self._is_new(position):
                self._budget.spend()
                self._record_progress(position)
                stack.append(self._next(position))

    def _record_progress(self, position: Position) -> None:
        done = position.first + position.done.bit_count()
        if done > self._furthest:
            self._furthest = done
            window, _ = self._window(position)
            self.stuck = self._successful[min(window, key=lambda number: self._returns[number])]

    def _is_new(self, position: Position) -> bool:
        key = (position.first, position.done, position.state, position.free)
        before = self._visited.setdefault(key, [])
        if any(used & position.used == used for used in before):
            return False
        before.append(position.used)
        return True

    def _next(self, position: Position) -> Iterator[Position]:
        """Yield the successors of a position, trying successful operations before unknown ones."""
        window, until = self._window(position)
        yield from self._after_successful(position, window)
        yield from self._after_unknown(position, window, until, None, set())

    def _after_successful(
        self, position: Position, window: Sequence[int], needless: State | None = None
    ) -> Iterator[Position]:
        """Yield the position after each operation in `window` whose recorded result matches the model.

        Skip operations whose result also matches the state `needless`: they do not need the preceding unknown
        one.
        """
        for number in window:
            operation = self._successful[number]
            state, value = step(position.state, operation.op, operation.argument)
            if self._misses_text(state):
                continue
            if operation is self._free:
                yield self._after(position, number, state, value)
            elif _fits(operation, value) and not (needless is not None and _also_fits(operation, needless)):
                yield self._after(position, number, state, position.free)

    def _after_unknown(
        self,
        position: Position,
        window: Sequence[int],
        until: float,
        before: State | None,
        seen: set[tuple[State, State, int]],
    ) -> Iterator[Position]:
        """Yield the positions after operations of unknown outcome and a successful one that needs them.

        This loses no linearization. Among all orders that explain a history, take one with the fewest unknown
        operations, each as late as possible. In that order, every unknown operation is followed by one that
        depends on it, or it could be dropped or moved later. `before` is the state before the unknown operation
        that led to `position`.
        """
        for number, operation in enumerate(self._unknown):
            if operation.called > until:
                return
            earlier = self._duplicate[number]
            if position.used >> number & 1 or (earlier is not None and not position.used >> earlier & 1):
                continue
            state, _ = step(position.state, operation.op, operation.argument)
            if state == position.state or self._misses_text(state):
                continue
            if before is not None and step(before, operation.op, operation.argument)[0] == state:
                continue
            after = position._replace(state=state, used=position.used | 1 << number)
            key = (position.state, state, after.used)
            if key in seen:
                continue
            seen.add(key)
            self._budget.spend()
            yield from self._after_successful(after, window, needless=position.state)
            yield from self._after_unknown(after, window, until, position.state, seen)

    def _misses_text(self, state: State) -> bool:
        """Return whether the string in `state` is neither a prefix nor an extension of the target string."""
        if self._text is None:
            return False
        text = str(state.value or "")
        return not (self._text.startswith(text) or text.startswith(self._text))

    def _window(self, position: Position) -> tuple[list[int], float]:
        """Return the successful operations that may be linearized next, and their earliest return time."""
        until = math.inf
        number = position.first
        pending = list[int]()
        while number < len(self._successful) and self._successful[number].called <= until:
            if not position.done >> (number - position.first) & 1:
                pending.append(number)
                until = min(until, self._returns[number])
            number += 1
        window = [number for number in pending if self._successful[number].called <= until]
        window.sort(key=lambda number: (self._rank[number], self._returns[number]))
        return window, until

    def _after(self, position: Position, number: int, state: State, free: Scalar | Impossible) -> Position:
        first = position.first
        done = position.done | 1 << (number - position.first)
        while done & 1:
            first = first + 1
            done = done >> 1
        return Position(first, done, state, position.used, free)


def _fits(operation: Operation, value: Scalar | Impossible) -> bool:
    return value is not IMPOSSIBLE and same(value, operation.value)


def _also_fits(operation: Operation, state: State) -> bool:
    """Return whether an operation's result also matches `state`.

    This is always false for an append, whose result is only a length and so does not identify the state.
    """
    return operation.op != "append" and _fits(operation, step(state, operation.op, operation.argument)[1])


def grows_to(operations: Sequence[Operation]) -> str | None:
    """Return the longest string read from a key that has only appends and gets, or None for any other key.

    That string reveals the order of the appends. Without it, a few appends of unknown outcome have more orders
    than a
    search can try.
    """
    if any(operation.op not in ("append", "get") for operation in operations):
        return None
    read = [
        op.value for op in operations if op.op == "get" and op.outcome == "ok" and isinstance(op.value, str)
    ]
    return max(read, key=len, default=None)


def _duplicates(unknown: Sequence[Operation]) -> list[int | None]:
    """Return, for each operation, the index of the latest earlier one with the same request, or None.

    Identical requests are interchangeable, so the search tries them only in call order.
    """
    last: dict[object, int] = {}
    duplicates: list[int | None] = []
    for number, operation in enumerate(unknown):
        what = (operation.op, repr(operation.argument))
        duplicates.append(last.get(what))
        last[what] = number
    return duplicates


def worth_trying(operations: Sequence[Operation]) -> list[Operation]:
    """Return the operations of unknown outcome that could explain some result, in call order.

    A `get` changes nothing, so it never could. If the history has only puts, gets and successful `cas`
    operations, a
    write whose value was never observed can be dropped too.
    """
    unknown = [op for op in operations if op.outcome == "unknown" and op.op != "get"]
    unknown.sort(key=lambda operation: operation.called)
    if any(_depends_on_hidden_value(operation) for operation in operations):
        return unknown
    while True:
        seen = {state_of(op.value) for op in operations if op.op == "get" and op.outcome == "ok"}
        certain = [op for op in operations if op.outcome == "ok"]
        seen |= {state_of(op.argument[0]) for op in [*certain, *unknown] if op.op == "cas"}
        left = [op for op in unknown if state_of(_written(op)) in seen]
        if len(left) == len(unknown):
            return left
        unknown = left


def _depends_on_hidden_value(operation: Operation) -> bool:
    """Return whether an operation depends on the key's value without revealing that value, as `incr` does."""
    match operation.op, operation.outcome:
        case ("put" | "get", _) | (_, "failed"):
            return False
        case "cas", "ok":
            return operation.value is not True
        case "cas", _:
            return False
        case _:
            return True


def _written(operation: Operation) -> Scalar:
    value: Scalar = operation.argument[1] if operation.op == "cas" else operation.argument
    return value
