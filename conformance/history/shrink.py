"""Shrinks a non-linearizable history to its first wrong result and the operations that prove it."""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from conformance.history.model import is_pure
from conformance.history.operation import Operation
from conformance.history.search import Budget, OutOfBudgetError, Search, worth_trying

TRIAL_STATES = 200_000
"""The maximum number of search states for one shrinking attempt. An attempt that needs more is discarded."""


def culprit(
    operations: Sequence[Operation], guess: Operation | None, seconds: float
) -> tuple[list[Operation], Operation, bool]:
    """Find the first wrong result in a non-linearizable history of one key, by binary search over its prefixes.

    If a prefix is not linearizable, no longer prefix is.

    Args:
        operations: The history of one key, which must not be linearizable.
        guess: An operation to try first, if there is a suspect.
        seconds: The time limit.

    Returns:
        The prefix that ends with the wrong result, the operation with that result, and whether it is
        certainly the first one. It may be a later one if a search ran out of budget.
    """
    deadline = time.monotonic() + seconds
    ends = sorted((op for op in operations if op.outcome == "ok"), key=_returned)
    fine = -1
    broken = len(ends) - 1
    is_sure = True
    tries = [ends.index(guess), ends.index(guess) - 1] if guess is not None else []
    while broken - fine > 1:
        middle = tries.pop(0) if tries else (fine + broken) // 2
        if not fine < middle < broken:
            continue
        verdict = _is_broken(up_to(operations, _returned(ends[middle])), deadline)
        is_sure = is_sure and verdict is not None
        if verdict:
            broken = middle
        else:
            fine = middle
    return up_to(operations, _returned(ends[broken])), ends[broken], is_sure


def up_to(operations: Sequence[Operation], moment: float) -> list[Operation]:
    """Return the history as known at `moment`, when writes in flight still had an unknown outcome."""
    known: list[Operation] = []
    for operation in operations:
        if operation.called > moment:
            continue
        if operation.outcome == "ok" and _returned(operation) > moment:
            operation = weakened(operation)
        if operation.outcome == "ok" or operation.op != "get":
            known.append(operation)
    return known


def weakened(operation: Operation) -> Operation:
    """Return a copy of an operation with an unknown outcome, which every valid order still explains."""
    return replace(operation, outcome="unknown", returned=None, value=None, index=None, term=None)


def smaller(operations: Sequence[Operation], impossible: Operation, seconds: float) -> list[Operation]:
    """Shrink a non-linearizable history for up to `seconds`, and return the remaining operations in call order.

    Shrinking drops read-only operations and forgets the results of others, but keeps `impossible`. Neither step
    can
    invalidate a linearizable history, so a contradiction in the result is also one in the original.
    """
    deadline = time.monotonic() + seconds
    remaining = _without_needless(list(operations))

    def still_broken(trial: list[Operation]) -> bool:
        return _is_broken(trial, deadline) is True

    for is_candidate, simplify in ((_may_be_dropped, _drop), (_may_be_weakened, _weaken)):
        remaining = _reduce(remaining, impossible, is_candidate, simplify, still_broken, deadline)
    return sorted(remaining, key=lambda operation: operation.called)


def _reduce(
    remaining: list[Operation],
    impossible: Operation,
    is_candidate: Callable[[Operation], bool],
    simplify: Callable[[list[Operation], set[int]], list[Operation]],
    still_broken: Callable[[list[Operation]], bool],
    deadline: float,
) -> list[Operation]:
    """Apply `simplify` to ever smaller groups of candidates, as long as the history stays invalid."""
    candidates = [op for op in remaining if is_candidate(op) and op is not impossible]
    size = len(candidates)
    while size and time.monotonic() < deadline:
        for start in range(0, len(candidates), size):
            chosen = {id(op) for op in candidates[start : start + size]}
            trial = _without_needless(simplify(remaining, chosen))
            if still_broken(trial):
                remaining = trial
        here = {id(op) for op in remaining}
        candidates = [op for op in candidates if id(op) in here]
        size //= 2
    return remaining


def _drop(remaining: list[Operation], chosen: set[int]) -> list[Operation]:
    return [op for op in remaining if id(op) not in chosen]


def _weaken(remaining: list[Operation], chosen: set[int]) -> list[Operation]:
    return [weakened(op) if id(op) in chosen else op for op in remaining]


def _may_be_dropped(operation: Operation) -> bool:
    return operation.outcome == "ok" and is_pure(operation)


def _may_be_weakened(operation: Operation) -> bool:
    return operation.outcome == "ok" and not is_pure(operation)


def _without_needless(operations: list[Operation]) -> list[Operation]:
    """Drop the operations of unknown outcome that cannot explain any result."""
    useful = {id(op) for op in worth_trying(operations)}
    return [op for op in operations if op.outcome == "ok" or id(op) in useful]


def _is_broken(operations: Sequence[Operation], deadline: float) -> bool | None:
    """Return whether a history is not linearizable, or None if the search ran out of budget."""
    try:
        return not Search(operations, Budget(deadline, TRIAL_STATES)).exists()
    except OutOfBudgetError:
        return None


def _returned(operation: Operation) -> float:
    assert operation.returned is not None, f"{operation} is ok and has returned"
    return operation.returned
