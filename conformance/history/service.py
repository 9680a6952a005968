"""Summarizes how each node served its clients, and with which errors, for reports and timelines."""

from collections import Counter
from collections.abc import Sequence
from itertools import groupby
from typing import Final

from conformance.history.operation import Operation
from conformance.strings import counted

ERRORS_MAX: Final = 3
"""The number of different errors that a summary quotes."""


def by_node(history: Sequence[Operation]) -> dict[str, list[Operation]]:
    """Return each node's operations in the order of their calls, omitting those that reached no node."""
    nodes: dict[str, list[Operation]] = {}
    for operation in sorted(history, key=lambda each: (each.node, each.called)):
        if operation.node:
            nodes.setdefault(operation.node, []).append(operation)
    return nodes


def describe_service(history: Sequence[Operation]) -> list[str]:
    """Return a sentence about each node's writes, followed by one about each of the most common errors."""
    sentences = [_describe_writes(node, operations) for node, operations in by_node(history).items()]
    errors = Counter(operation.error for operation in history if operation.error)
    for error, count in errors.most_common(ERRORS_MAX):
        nodes = ", ".join(sorted({operation.node for operation in history if operation.error == error}))
        sentences.append(f"{counted(count, 'request')} through {nodes} gave: {error}")
    return sentences


def _describe_writes(node: str, operations: Sequence[Operation]) -> str:
    """Say how many writes a node acknowledged, and the longest time for which it acknowledged none."""
    writes = [operation for operation in operations if operation.op != "get"]
    acknowledged = sum(write.outcome == "ok" for write in writes)
    text = f"{node} acknowledged {acknowledged} of {counted(len(writes), 'write')}"
    gaps = [list(run) for is_ok, run in groupby(writes, lambda write: write.outcome == "ok") if not is_ok]
    if not gaps:
        return text
    gap = max(gaps, key=lambda run: _end_of(run[-1]) - run[0].called)
    end = f"{_end_of(gap[-1]):.1f} s"
    if gap[-1] is writes[-1]:
        end = f"its last write at {end}"
    missed = counted(len(gap), "write")
    return f"{text}; its longest gap lasted from {gap[0].called:.1f} s to {end}, with {missed} unacknowledged"


def _end_of(operation: Operation) -> float:
    return operation.returned or operation.called
