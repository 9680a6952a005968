"""Checks whether a history is linearizable with respect to a sequential key-value store.

Each key is checked alone, because a history is linearizable if the history of each object is. A key that cannot
be decided within the budget is INCONCLUSIVE.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from conformance.history.model import IMPOSSIBLE
from conformance.history.operation import Operation, shown
from conformance.history.search import Budget, OutOfBudgetError, Search, grows_to
from conformance.history.shrink import culprit, smaller

STATES_MAX = 2_000_000
"""The most states in the search for one key; they take up to 1 GB of memory."""


class Result(StrEnum):
    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    INCONCLUSIVE = "inconclusive"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a check, and its cost."""

    result: Result
    text: str
    """One sentence"""
    key: str | None = None
    """The failed key; if several fail, the one with the fewest operations"""
    impossible: Operation | None = None
    """The first answer for that key that contradicts all answers before it. None if the time was too short to
    find it"""
    operations: tuple[Operation, ...] = ()
    """The few operations that contradict each other. Those marked unknown may have had any effect"""
    undecided: tuple[str, ...] = ()
    """Keys that the budget did not suffice for"""
    states: int = 0


def check(operations: Iterable[Operation], *, seconds: float, states: int = STATES_MAX) -> Verdict:
    """Checks a history within `seconds`, and within `states` search states for each key."""
    deadline = time.monotonic() + seconds
    by_key = _by_key(operations)
    undecided: list[str] = []
    spent = 0
    for key, own in sorted(by_key.items(), key=lambda item: (len(item[1]), item[0])):
        budget = Budget(deadline, states)
        if _explains_text(own, budget):
            spent += budget.used
            continue
        budget = Budget(deadline, states)
        search = Search(own, budget)
        try:
            fine = search.exists()
        except OutOfBudgetError:
            undecided.append(key)
            fine = True
        spent += budget.used
        if not fine:
            return replace(_failure(key, own, search.stuck, deadline), undecided=tuple(undecided), states=spent)
    if undecided:
        text = f"undecided for {', '.join(undecided)} within {seconds} s and {states:,} states"
        return Verdict(Result.INCONCLUSIVE, text, undecided=tuple(undecided), states=spent)
    text = f"{sum(map(len, by_key.values()))} operations on {len(by_key)} keys are linearizable"
    return Verdict(Result.LINEARIZABLE, text, states=spent)


def _explains_text(own: Sequence[Operation], budget: Budget) -> bool:
    """Whether the longest text that was read explains a key with appends only. If not, a full search
    decides."""
    text = grows_to(own)
    try:
        return text is not None and Search(own, budget, text=text).exists()
    except OutOfBudgetError:
        return False


def _by_key(operations: Iterable[Operation]) -> dict[str, list[Operation]]:
    """The operations of each key, without failed ones: those certainly had no effect."""
    found: dict[str, list[Operation]] = {}
    for operation in operations:
        if operation.outcome == "ok" and operation.returned is None:
            msg = f"a successful operation must have a return time: {operation}"
            raise ValueError(msg)
        if operation.outcome != "failed":
            found.setdefault(operation.key, []).append(operation)
    return found


def _failure(key: str, own: Sequence[Operation], guess: Operation | None, deadline: float) -> Verdict:
    """Finds the operations that explain the failure. It takes the time that is left, and at least
    `EXPLAIN_SECONDS`."""
    timeout = max(deadline - time.monotonic(), EXPLAIN_SECONDS)
    prefix, impossible, is_first = culprit(own, guess, timeout / 2)
    few = smaller(prefix, impossible, timeout / 2)
    if is_first:
        text = f"key {key}: {impossible} is impossible{_instead(prefix, impossible)}"
    else:
        text = (
            f"key {key}: no order explains all answers up to {impossible}; timed out looking for the "
            "first violation"
        )
    return Verdict(Result.NOT_LINEARIZABLE, text, key, impossible if is_first else None, tuple(few))


EXPLAIN_SECONDS = 2.0
"""Time to find the few operations that show a failure, even if the time for the check is over."""


def _instead(prefix: Sequence[Operation], impossible: Operation) -> str:
    """The answers that were possible, if they are found quickly."""
    try:
        answers = Search(prefix, Budget(time.monotonic() + 1, 100_000), free=impossible).answers()
    except OutOfBudgetError:
        return ""
    texts = sorted({shown(answer) if answer is not IMPOSSIBLE else "a refusal" for answer in answers})
    return f"; it could have answered {' or '.join(texts)}" if texts else ""
