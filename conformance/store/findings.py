"""Explains a linearizability violation, such as a lost write or a stale read."""

from collections.abc import Iterable, Sequence
from typing import Final

from conformance.history.checker import Verdict
from conformance.history.operation import Operation
from conformance.history.timeline import bands
from conformance.strings import counted
from conformance.trace.record import Record

STEPS_MAX: Final = 8
"""The maximum number of operations, and of preceding faults, that a failure report shows."""


def written(operation: Operation) -> str | None:
    """Return the value that an operation may have written, or None. Each write uses a unique value."""
    if operation.op == "cas":
        return None if operation.value is False else str(operation.argument[1])
    return str(operation.argument) if operation.op == "put" else None


def seen(operation: Operation) -> str | None:
    """Return the value that a successful `get` or `cas` observed for its key, or None if it observed none."""
    if operation.outcome != "ok" or operation.op == "put" or operation.value is False:
        return None
    value: str | None = operation.value if operation.op == "get" else operation.argument[0]
    return value


def failed_with_effect(history: Sequence[Operation]) -> tuple[Operation, Operation] | None:
    """Find a write that was reported as failed although its value was observed.

    Return that write and the operation that observed it, or None if there is no such pair.
    """
    failed = {written(each): each for each in history if each.outcome == "failed" and each.op != "get"}
    return next(((failed[seen(each)], each) for each in history if seen(each) in failed), None)


def lost_writes(history: Sequence[Operation]) -> list[Operation]:
    """Return the acknowledged writes that the last read of their key misses, through every node that read it.

    A write that a later one has overwritten counts only if that one is missing too. Some losses go uncounted,
    because a later write has masked them.
    """
    sources = {(each.key, written(each)): each for each in history if each.op != "get"}
    last_reads: dict[str, dict[str, Operation]] = {}
    for each in sorted(history, key=lambda each: each.called):
        if each.outcome == "ok" and (each.op == "get" or seen(each) is not None):  # a `cas` also reads
            last_reads.setdefault(each.key, {})[each.node] = each

    def misses(read: Operation, write: Operation) -> bool:
        if seen(read) is None:
            return True
        source = sources.get((read.key, seen(read)))
        return source is not None and source.outcome == "ok" and (source.returned or 0) < write.called

    lost: list[Operation] = []
    for write in history:
        if write.outcome == "ok" and written(write) is not None:
            reads = [
                read for read in last_reads.get(write.key, {}).values() if read.called > (write.returned or 0)
            ]
            if reads and all(misses(read, write) for read in reads):
                lost.append(write)
    return lost


def describe_loss(lost: Sequence[Operation]) -> str:
    """Say how many acknowledged writes are lost, on how many keys, and when they were made."""
    writes = counted(len(lost), "acknowledged write")
    keys = counted(len({write.key for write in lost}), "key")
    times = [write.called for write in lost]
    period = f"between {min(times):.1f} s and {max(times):.1f} s"
    return f"the last reads miss at least {writes} ({keys}), sent {period}"


def described(operation: Operation) -> str:
    return f"`{operation.request} {operation.answer}` through {operation.node} at {operation.called:.3f} s"


def finding(history: Sequence[Operation], verdict: Verdict) -> str:
    """Explain a non-linearizable history in one sentence, for example as a stale read or a lost write."""
    if (wrong := verdict.impossible) is None:
        return verdict.text
    own = [each for each in history if each.key == wrong.key and each.outcome != "failed" and each != wrong]
    writes = [each for each in own if each.outcome == "ok" and written(each) is not None]
    if wrong.op == "cas" and wrong.value is True:
        for other in writes:
            if other.op == "cas" and seen(other) == seen(wrong) and (other.returned or 0) > wrong.called:
                both = f"{described(other)} and {described(wrong)}"
                return f"two conditional writes on one value both succeeded: {both}"
    source = next((each for each in own if written(each) == seen(wrong) and each.op != "get"), None)
    if wrong.op == "get" and wrong.value is not None and source is None:
        return f"{described(wrong)} shows a value that no client has written to this key"
    after = -1.0 if seen(wrong) is None or source is None else source.returned or 0.0
    missed = [each for each in writes if after < each.called and (each.returned or 0) < wrong.called]
    if wrong.op == "cas" and wrong.value is False:
        missed = [each for each in missed if written(each) == wrong.argument[0]]
    if not missed:
        return verdict.text
    last = max(missed, key=lambda each: each.called)
    older = {None, *(written(each) for each in own if each.called < last.called)}
    if any(each.called > wrong.called and seen(each) not in older for each in own):
        return f"a stale answer: {described(wrong)} misses the acknowledged write {described(last)}"
    return f"an acknowledged write is lost: {described(last)} is missing in {described(wrong)}"


def steps(history: Sequence[Operation], verdict: Verdict, records: Iterable[Record]) -> list[str]:
    """Return report lines, in time order, for the conflicting operations and the last faults before them."""
    named = {(each.client, each.called) for each in verdict.operations}  # shrinking erased some results
    operations = [each for each in history if (each.client, each.called) in named]
    end = max(each.returned or each.called for each in operations or history)
    faults = [band for band in bands(records, end) if band.begin <= end and band.end > band.begin]
    rows = [(band.begin, band.end, f"-- {band.text}") for band in faults[-STEPS_MAX:]]
    last = sorted(operations, key=lambda each: each.called)[-STEPS_MAX:]
    rows += [(op.called, op.returned or op.called, f"{op.node}: {op.request} {op.answer}") for op in last]
    return [f"{begin:7.3f} to {until:7.3f} s  {text}" for begin, until, text in sorted(rows)]
