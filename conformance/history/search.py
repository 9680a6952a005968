"""Searches for a linearization of one key's operations (Wing and Gong, with Lowe's memoization).

The search picks any operation that no remaining one must precede, and backtracks if its result
contradicts the model. It caches each visited combination of completed operations and state. An operation
with an unknown outcome may take effect at any time after its call, or never. Having fewer of those left
never helps, so a combination is pruned if it was already visited with at least as many left.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from conformance.history.model import ABSENT, IMPOSSIBLE, Impossible, State, same, state_of, step
from conformance.history.operation import Operation, Scalar

CLOCK_EVERY = 256
"""The clock is read once for so many states."""


class OutOfBudgetError(Exception):
    """The search used up its time or its states, so the result is unknown."""


@dataclass(slots=True)
class Budget:
    """The time and states that searches may use together."""

    deadline: float
    """On the clock of time.monotonic()"""
    states: int
    used: int = 0

    def spend(self) -> None:
        self.used += 1
        if self.used > self.states or (self.used % CLOCK_EVERY == 0 and time.monotonic() > self.deadline):
            raise OutOfBudgetError


class Place(NamedTuple):
    """A place in the search: the first `first` definite operations are done, and those after them whose bit is
    set in `done`."""

    first: int
    done: int
    state: State
    used: int
    """Bits of the unknown operations that took effect"""
    free: Scalar | Impossible
    """The answer that the `free` operation would have got; nil before it is done"""


class Search:
    """The search for one key. Each object can run only one search."""

    def __init__(
        self,
        operations: Sequence[Operation],
        budget: Budget,
        *,
        free: Operation | None = None,
        text: str | None = None,
    ) -> None:
        """`free` is an operation whose answer is not compared. `text` is the final text from `grows_to`; the
        search then follows only orders that lead to it."""
        ok = [operation for operation in operations if operation.outcome == "ok"]
        self._definite = sorted(ok, key=lambda operation: operation.called)
        self._maybe = worth_trying(operations)
        self._budget = budget
        self._free = free
        self._text = text
        self.stuck: Operation | None = None
        """The next operation that must be done at the furthest place reached: probably the wrong answer"""
        self._furthest = -1
        self._returns = [math.inf if op.returned is None else op.returned for op in self._definite]
        self._duplicate = _duplicates(self._maybe)
        self._visited: dict[tuple[int, int, State, object], list[int]] = {}
        self._rank = [math.inf if op.index is None else op.index for op in self._definite]

    def exists(self) -> bool:
        """Whether some order explains every answer. Raises OutOfBudgetError."""
        return next(self._orders(), None) is not None

    def answers(self) -> list[Scalar | Impossible]:
        """The answers that the `free` operation could have got, in all orders that explain the rest."""
        found: list[Scalar | Impossible] = []
        for place in self._orders():
            if not any(same(place.free, other) for other in found):
                found.append(place.free)
        return found

    def _orders(self) -> Iterator[Place]:
        """All complete orders, found depth first."""
        start = Place(0, 0, ABSENT, 0, None)
        if not self._definite:
            yield start
            return
        self._note(start)
        stack = [self._next(start)]
        while stack:
            place = next(stack[-1], None)
            if place is None:
                stack.pop()
            elif place.first == len(self._definite):
                yield place
            elif self._is_new(place):
                self._budget.spend()
                self._note(place)
                stack.append(self._next(place))

    def _note(self, place: Place) -> None:
        done = place.first + place.done.bit_count()
        if done > self._furthest:
            self._furthest = done
            window, _ = self._window(place)
            self.stuck = self._definite[min(window, key=lambda number: self._returns[number])]

    def _is_new(self, place: Place) -> bool:
        key = (place.first, place.done, place.state, place.free)
        before = self._visited.setdefault(key, [])
        if any(used & place.used == used for used in before):
            return False
        before.append(place.used)
        return True

    def _next(self, place: Place) -> Iterator[Place]:
        """The next places: definite operations first, in the order of the log if it is known."""
        window, until = self._window(place)
        yield from self._answered(place, window)
        yield from self._guessed(place, window, until, None, set())

    def _answered(self, place: Place, window: Sequence[int], needless: State | None = None) -> Iterator[Place]:
        """The definite operations of the window whose answers fit, except those that also fit the state
        `needless`."""
        for number in window:
            operation = self._definite[number]
            state, value = step(place.state, operation.op, operation.argument)
            if self._misses_text(state):
                continue
            if operation is self._free:
                yield self._after(place, number, state, value)
            elif _fits(operation, value) and not (needless is not None and _had_fitted(operation, needless)):
                yield self._after(place, number, state, place.free)

    def _guessed(
        self,
        place: Place,
        window: Sequence[int],
        until: float,
        before: State | None,
        seen: set[tuple[State, State, int]],
    ) -> Iterator[Place]:
        """Unknown operations that take effect here, each followed by a definite one that needs them.

        Among all orders that explain a history, take one with the fewest unknown operations, and these as late
        as possible. There, each unknown operation is followed by one that needs it; otherwise it could be left
        out or come later. `before` is the state before the unknown operation that led to `place`."""
        for number, operation in enumerate(self._maybe):
            if operation.called > until:
                return
            earlier = self._duplicate[number]
            if place.used >> number & 1 or (earlier is not None and not place.used >> earlier & 1):
                continue
            state, _ = step(place.state, operation.op, operation.argument)
            if state == place.state or self._misses_text(state):
                continue
            if before is not None and step(before, operation.op, operation.argument)[0] == state:
                continue
            after = place._replace(state=state, used=place.used | 1 << number)
            key = (place.state, state, after.used)
            if key in seen:
                continue
            seen.add(key)
            self._budget.spend()
            yield from self._answered(after, window, needless=place.state)
            yield from self._guessed(after, window, until, place.state, seen)

    def _misses_text(self, state: State) -> bool:
        """Whether the text in this state neither can become `self._text` nor contains it."""
        if self._text is None:
            return False
        text = str(state.value or "")
        return not (self._text.startswith(text) or text.startswith(self._text))

    def _window(self, place: Place) -> tuple[list[int], float]:
        """The definite operations that may come next, and the earliest return among the open ones."""
        until, number, open_ones = math.inf, place.first, list[int]()
        while number < len(self._definite) and self._definite[number].called <= until:
            if not place.done >> (number - place.first) & 1:
                open_ones.append(number)
                until = min(until, self._returns[number])
            number += 1
        window = [number for number in open_ones if self._definite[number].called <= until]
        window.sort(key=lambda number: (self._rank[number], self._returns[number]))
        return window, until

    def _after(self, place: Place, number: int, state: State, free: Scalar | Impossible) -> Place:
        first, done = place.first, place.done | 1 << (number - place.first)
        while done & 1:
            first, done = first + 1, done >> 1
        return Place(first, done, state, place.used, free)


def _fits(operation: Operation, value: Scalar | Impossible) -> bool:
    return value is not IMPOSSIBLE and same(value, operation.value)


def _had_fitted(operation: Operation, state: State) -> bool:
    """Whether the answer also fits this state. The length that an append returns is too little to tell."""
    return operation.op != "append" and _fits(operation, step(state, operation.op, operation.argument)[1])


def grows_to(operations: Sequence[Operation]) -> str | None:
    """The longest text that was read, for a key with appends only; None for any other key.

    The text gives the order of the appends. Without it, a few appends of unknown outcome have more orders than
    a search can try.
    """
    if any(operation.op not in ("append", "get") for operation in operations):
        return None
    read = [
        op.value for op in operations if op.op == "get" and op.outcome == "ok" and isinstance(op.value, str)
    ]
    return max(read, key=len, default=None)


def _duplicates(maybe: Sequence[Operation]) -> list[int | None]:
    """For each operation the last one before it with the same request. Of two equal requests, the search tries
    the earlier first."""
    last: dict[object, int] = {}
    duplicates: list[int | None] = []
    for number, operation in enumerate(maybe):
        what = (operation.op, repr(operation.argument))
        duplicates.append(last.get(what))
        last[what] = number
    return duplicates


def worth_trying(operations: Sequence[Operation]) -> list[Operation]:
    """The operations of unknown outcome that could explain an answer, in the order of their calls.

    A get changes nothing. If all operations are puts, gets and successful cas, a put or cas whose value was
    never seen can be left out, because the next read would have seen it."""
    maybe = [op for op in operations if op.outcome == "unknown" and op.op != "get"]
    maybe.sort(key=lambda operation: operation.called)
    if any(_sees_without_naming(operation) for operation in operations):
        return maybe
    while True:
        seen = {state_of(op.value) for op in operations if op.op == "get" and op.outcome == "ok"}
        certain = [op for op in operations if op.outcome == "ok"]
        seen |= {state_of(op.argument[0]) for op in [*certain, *maybe] if op.op == "cas"}
        left = [op for op in maybe if state_of(_written(op)) in seen]
        if len(left) == len(maybe):
            return left
        maybe = left


def _sees_without_naming(operation: Operation) -> bool:
    """Whether its answer or effect depends on a state whose value the operation does not name."""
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
