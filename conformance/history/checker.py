"""Checks whether a history is linearizable with respect to a sequential key-value store.

Each key is checked alone, because a history is linearizable if the history of each object is. A key that cannot
be decided within the budget is INCONCLUSIVE.
"""

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from conformance.history.model import IMPOSSIBLE
from conformance.history.operation import Operation, shown
from conformance.history.search import Budget, OutOfBudgetError, Search, grows_to
from conformance.history.shrink import culprit, smaller

STATES_MAX = 2_000_000
"""The maximum number of search states for one key. That many take up to 1 GB of memory."""


class Result(StrEnum):
    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    INCONCLUSIVE = "inconclusive"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a linearizability check, with a counterexample if it failed."""

    result: Result
    text: str
    """A one-sentence explanation of the result."""
    key: str | None = None
    """The key whose history is not linearizable. If there are several, the one with the fewest operations."""
    impossible: Operation | None = None
    """The first operation on `key` whose result contradicts the earlier ones, or None if it was not found in
    time.
    """
    operations: tuple[Operation, ...] = ()
    """A small set of operations that contradict each other, whatever the effect of those marked unknown."""
    undecided: tuple[str, ...] = ()
    """The keys whose search ran out of time or states."""
    states: int = 0


def check(operations: Iterable[Operation], *, seconds: float, states: int = STATES_MAX) -> Verdict:
    """Check whether a history is linearizable.

    Args:
        operations: The history, in any order.
        seconds: The time limit for all keys together.
        states: The maximum number of search states for each key.

    Raises:
        ValueError: A successful operation has no return time.
    """
    deadline = time.monotonic() + seconds
    by_key = _by_key(operations)
    undecided: list[str] = []
    spent = 0
    for key, key_history in sorted(by_key.items(), key=lambda item: (len(item[1]), item[0])):
        budget = Budget(deadline, states)
        if _explains_text(key_history, budget):
            spent += budget.used
            continue
        budget = Budget(deadline, states)
        search = Search(key_history, budget)
        try:
            fine = search.exists()
        except OutOfBudgetError:
            undecided.append(key)
            fine = True
        spent += budget.used
        if not fine:
            return replace(
                _failure(key, key_history, search.stuck, deadline), undecided=tuple(undecided), states=spent
            )
    if undecided:
        text = f"undecided for {', '.join(undecided)} within {seconds} s and {states:,} states"
        return Verdict(Result.INCONCLUSIVE, text, undecided=tuple(undecided), states=spent)
    text = f"{sum(map(len, by_key.values()))} operations on {len(by_key)} keys are linearizable"
    return Verdict(Result.LINEARIZABLE, text, states=spent)


def _explains_text(key_history: Sequence[Operation], budget: Budget) -> bool:
    """Return whether an append-only key is linearizable in the order shown by the longest string that was read.

    This is a fast path. If it returns false, the full search decides.
    """
    text = grows_to(key_history)
    try:
        return text is not None and Search(key_history, budget, text=text).exists()
    except OutOfBudgetError:
        return False


def _by_key(operations: Iterable[Operation]) -> dict[str, list[Operation]]:
    """Group operations by key, dropping the failed ones because they certainly had no effect."""
    found: dict[str, list[Operation]] = {}
    for operation in operations:
        if operation.outcome == "ok" and operation.returned is None:
            msg = f"a successful operation must have a return time: {operation}"
            raise ValueError(msg)
        if operation.outcome != "failed":
            found.setdefault(operation.key, []).append(operation)
    return found


def _failure(key: str, key_history: Sequence[Operation], guess: Operation | None, deadline: float) -> Verdict:
    """Build the verdict for a non-linearizable key, with a shrunk counterexample.

    Shrinking uses the time left until `deadline`, but at least `EXPLAIN_SECONDS`.
    """
    timeout = max(deadline - time.monotonic(), EXPLAIN_SECONDS)
    prefix, impossible, is_first = culprit(key_history, guess, timeout / 2)
    shrunk = smaller(prefix, impossible, timeout / 2)
    if is_first:
        text = f"key {key}: {impossible} is impossible{_legal_results(prefix, impossible)}"
    else:
        text = (
            f"key {key}: no order explains all answers up to {impossible}; timed out looking for the "
            "first violation"
        )
    return Verdict(Result.NOT_LINEARIZABLE, text, key, impossible if is_first else None, tuple(shrunk))


EXPLAIN_SECONDS = 2.0
"""The minimum time allowed for shrinking a counterexample, even if the check has used up its time."""


def _legal_results(prefix: Sequence[Operation], impossible: Operation) -> str:
    """Return a message suffix with the legal results of `impossible`, if a short search finds them."""
    try:
        answers = Search(prefix, Budget(time.monotonic() + 1, 100_000), free=impossible).answers()
    except OutOfBudgetError:
        return ""
    texts = sorted({shown(answer) if answer is not IMPOSSIBLE else "a refusal" for answer in answers})
    return f"; it could have answered {' or '.join(texts)}" if texts else ""
