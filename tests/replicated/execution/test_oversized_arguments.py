"""Huge arguments to the API of replicated actors cost bounded time and memory.

This matters because a transaction's time limit does not interrupt Casty's own code.
"""

import contextlib
import inspect
import sys
import tracemalloc
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from types import FrameType
from typing import Any, Final

import pytest

import casty
from casty import Table
from casty.replicated.api import table_keys
from casty.replicated.api.indexes import Entries
from casty.testing import Cluster

SIZE: Final = 200_000
LINES_MAX: Final = 30_000
"""The lines that one call may run. Visiting every item of an oversized argument takes more."""
BYTES_MAX: Final = 4 * SIZE
"""The memory that one call may use. It suffices to copy a string, but not for the `repr` of any argument."""

LIBRARY: Final = str(Path(casty.__file__).parent)
SERIALIZATION: Final = str(Path(LIBRARY, "values"))

type Call = Callable[[Any], object]


@dataclass(frozen=True)
class Parcel(casty.Job[None]):
    content: Any = None


def nested(value: object, depth: int) -> object:
    for _ in range(depth):
        value = (value,)
    return value


OVERSIZED: Final[dict[str, object]] = {
    "str": "\0" * SIZE,
    "bytes": b"\0" * SIZE,
    "int": -(256**SIZE),
    "tuple": (2**60,) * SIZE,
    "list": [None] * SIZE + ["key"],
    "dict": dict.fromkeys(range(SIZE)),
    "nested tuple": nested("\0" * SIZE, 200),
    "tree": (((0,) * 60,) * 60,) * 60,
    "record": Parcel("\0" * SIZE),
    "row of many values": (2**60,) * SIZE + ("key",),
    "row with a long value": ("\0" * SIZE, "key"),
    "row with a long key": ("value", "\0" * SIZE),
}


class Subject(casty.ReplicatedActor[Any]):
    """An actor with an index and a `Table`, which calls `Subject.script(self, ctx)` when it receives "run"."""

    script: Any = None

    def __init__(self) -> None:
        self.rows = Table[Any, int]()

    @casty.index
    def by_anything(self) -> list[Any]:
        return [("value",)]

    async def receive(self, msg: Any, ctx: casty.ReplicatedContext[Any]) -> None:
        if msg == "run":
            await Subject.script(self, ctx)


async def run(system: casty.DistributedActorSystem, script: Callable[[Subject, Any], object]) -> None:
    Subject.script = script
    await system.ref("subject/1").ask("run")


def calls_for(actor: Subject, ctx: Any) -> dict[str, Call]:
    """Return one function for each parameter of the API that a replicated actor can use in `receive`.

    Each function passes its argument as that parameter, and has a key such as "page limit". Messages, replies
    and table values are left out: they are only serialized, which the transaction's time limit can interrupt.
    """
    entries = ctx.index("subject", Subject.by_anything)
    ref = ctx.ref("subject/2")
    timer = ctx.send_after(60, None)
    job = ctx.enqueue(Parcel())
    rows = actor.rows

    def ref_to(address: object) -> Any:
        return type(ref)(address)

    return {
        "ref name": ctx.ref,
        "ref actor": lambda value: ctx.ref("subject/2", value),
        "index name": lambda value: ctx.index(value, Subject.by_anything),
        "index index": lambda value: ctx.index("subject", value),
        "enqueue job": lambda value: ctx.enqueue([value]),
        "enqueue key": lambda value: ctx.enqueue(Parcel(), key=value),
        "reply to": lambda value: ctx.reply(None, to=value),
        "send_after delay": lambda value: ctx.send_after(value, None),
        "send_at time": lambda value: ctx.send_at(value, None),
        "send_every interval": lambda value: ctx.send_every(value, None),
        "send_when_idle seconds": lambda value: ctx.send_when_idle(value, None),
        "where value": lambda value: entries.where(value).page(1),
        "range start": lambda value: len(entries.range(value)),
        "range stop": lambda value: len(entries.range(None, value)),
        "page limit": entries.page,
        "page offset": lambda value: entries.page(1, offset=value),
        "page after": lambda value: entries.page(1, after=value),
        "page reverse": lambda value: entries.page(1, reverse=value),
        "ask address": lambda value: ref_to(value).ask(None),
        "ask timeout": lambda value: ref.ask(None, timeout=value),
        "ask idempotency_key": lambda value: ref.ask(None, idempotency_key=value),
        "send address": lambda value: ref_to(value).send(None),
        "send idempotency_key": lambda value: ref.send(None, idempotency_key=value),
        "observe query": ref.observe,
        "timer cancel": lambda value: replace(timer, key=value).cancel(),
        "timer is_done": lambda value: replace(timer, key=value).is_done,
        "job cancel": lambda value: replace(job, key=value).cancel(),
        "job is_done": lambda value: replace(job, key=value).is_done,
        "job progress": lambda value: replace(job, key=value).progress(str),
        "job interrupt": lambda value: job.cancel(interrupt=value),
        "job kind": job.progress,
        "table items": lambda value: Table([(value, 0)]),
        "table get": rows.get,
        "table contains": lambda value: value in rows,
        "table set": lambda value: rows.update([(value, 0)]),
        "table delete": rows.__delitem__,
        "table start": lambda value: list(rows.range(value)),
        "table stop": lambda value: list(rows.range(None, value)),
    }


class TooMuchWork(BaseException):
    """Stops a call that has run more than `LINES_MAX` lines."""


@contextlib.contextmanager
def bounded_work(subject: str) -> Iterator[None]:
    """Fail if the block runs over `LINES_MAX` lines of Casty's code, or allocates over `BYTES_MAX` at its peak.

    Serialization does not count toward the lines, because the time limit can interrupt it.
    """
    lines = 0

    def trace(frame: FrameType, event: str, argument: object) -> Any:
        nonlocal lines
        file = frame.f_code.co_filename
        if not file.startswith(LIBRARY) or file.startswith(SERIALIZATION):
            return None
        lines += 1
        if lines > LINES_MAX:
            raise TooMuchWork(f"{subject} ran more than {LINES_MAX:,} lines")
        return trace

    previous = sys.gettrace()
    tracemalloc.start()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(previous)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert peak <= BYTES_MAX, f"{subject} used {peak:,} bytes"


@pytest.mark.extended
async def test_oversized_arguments_cost_bounded_work(cluster: Cluster) -> None:
    """[ACTOR-85] Every API call in a transaction stays within a limit on lines and memory, however large its
    argument.

    The call may succeed or raise.
    """
    system = await cluster.start(1, lambda node: node.replicate("subject", Subject))
    await system.ref("subject/1").ask(None)

    async def call_everything(actor: Subject, ctx: Any) -> None:
        calls = calls_for(actor, ctx)
        methods = {name for name, _ in inspect.getmembers(casty.ReplicatedContext, inspect.isfunction)}
        methods |= {name for name, _ in inspect.getmembers(Entries, inspect.isfunction)}
        untested = methods - {name.split()[0] for name in calls}
        assert {name for name in untested if not name.startswith("_")} == {"stop"}  # it has no parameters

        refusals = TypeError, ValueError, RuntimeError, casty.ActorNotFoundError
        for name, call in calls.items():
            for kind, value in OVERSIZED.items():
                with bounded_work(f"{name} with an oversized {kind}"), contextlib.suppress(*refusals):
                    if inspect.isawaitable(result := call(value)):
                        await result

    await run(system, call_everything)


async def test_a_string_that_is_too_long_for_an_index_still_selects_entries(cluster: Cluster) -> None:
    """[ACTOR-117] A string that is too long to be stored in an index still works as an argument of `where` and
    `range`.
    """
    system = await cluster.start(1, lambda node: node.replicate("subject", Subject))
    await system.ref("subject/1").ask(None)

    async def select(actor: Subject, ctx: Any) -> None:
        entries = ctx.index("subject", Subject.by_anything)
        long = "value" * 1000
        assert len(entries.where(long)) == 0
        assert len(entries.range(long)) == 0
        assert len(entries.range(None, long)) == 1

    await run(system, select)


@pytest.mark.parametrize(
    ("largest", "oversized"),
    [("a" * 65_533, "a" * 65_534), ((0,) * 256, (0,) * 257), ((), (("\0é" * 70_000,), 1))],
    ids=["bytes", "items", "nested"],
)
async def test_an_oversized_table_key_is_refused_unless_it_is_stored(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, largest: object, oversized: object
) -> None:
    """[ACTOR-59] A new `Table` key over the size limit is refused, but an existing one can be read, updated and
    deleted.

    Casty 0.5 stored keys of any size.
    """
    system = await cluster.start(1, lambda node: node.replicate("subject", Subject))

    async def store(actor: Subject, ctx: Any) -> None:
        actor.rows[oversized] = 1

    async def use(actor: Subject, ctx: Any) -> None:
        actor.rows[oversized] += 1
        assert list(actor.rows.range(oversized)) == [(oversized, 2)]
        actor.rows = Table(actor.rows)

    async def delete(actor: Subject, ctx: Any) -> None:
        assert actor.rows.pop(oversized) == 2
        actor.rows[largest] = 1

    with monkeypatch.context() as without_limits:
        without_limits.setattr(table_keys, "KEY_BYTES_MAX", sys.maxsize)
        without_limits.setattr(table_keys, "KEY_ITEMS_MAX", sys.maxsize)
        await run(system, store)
    await run(system, use)
    await run(system, delete)
    with pytest.raises(casty.ActorFailedError, match="is too large; the limit is 65,536 bytes"):
        await run(system, store)
