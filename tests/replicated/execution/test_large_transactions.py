"""The cost of a transaction follows the rows that it touches. Costs are counted, not timed."""

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from random import Random
from types import FrameType
from typing import Any

import pytest

from casty import ApplicationError
from casty.base import sorted_map
from casty.replicated.execution.actor_draft import ActorDraft
from casty.replicated.execution.index_changes import IndexChanges
from casty.replicated.store import rank_set
from casty.replicated.store.keys import table_prefix
from casty.replicated.store.state_machine import Writes
from casty.testing import Cluster
from tests.replicated.indexes.people import App, Delete, UniquePerson, Update, run
from tests.replicated.scripts import Context, Scripted, do, setup


@contextmanager
def lines_executed() -> Iterator[Counter[str]]:
    """Count the lines that run in the block, by function."""
    lines = Counter[str]()

    def trace(frame: FrameType, *_: object) -> Any:
        lines[frame.f_code.co_qualname] += 1
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        yield lines
    finally:
        sys.settrace(previous)


async def test_repeated_asks_neither_copy_nor_count_the_table(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-59], [ACTOR-76] That includes asks that are rolled back."""
    monkeypatch.setattr(sorted_map, "LEAF_SIZE", 4)
    system = await cluster.start(1, setup, transaction_timeout=0)

    @do
    def prepend(self: Scripted, ctx: Context) -> int:
        key = -len(self.rows)
        self.rows[key] = 0
        assert next(iter(self.rows)) == key
        return -key

    async def cost(size: int) -> int:
        name = f"it/{size}"

        @do
        async def fail(self: Scripted, ctx: Context) -> None:
            await ctx.ref(name).ask(prepend)
            await ctx.ref(name).ask(prepend)
            raise ApplicationError

        @do
        async def repeat(self: Scripted, ctx: Context) -> int:
            for number in range(3):
                with lines_executed() as lines:
                    assert await ctx.ref(name).ask(prepend) == size + number
                    with suppress(ApplicationError):
                        await ctx.ref("it/failing").ask(fail)
                assert bool(lines["SortedMap.draft"]) == (number == 0)
            return lines.total()

        await system.ref(name).ask(do(lambda self, ctx: self.rows.update(dict.fromkeys(range(size), 0))))
        return int(await system.ref("it/caller").ask(repeat))

    assert await cost(2000) < 1.1 * await cost(100)


async def test_draining_an_index_is_linear(cluster: Cluster) -> None:
    """[ACTOR-59], [ACTOR-117]"""
    system = await cluster.start(1, App(UniquePerson), transaction_timeout=0)
    keys = [f"{number:02}" for number in range(60)]
    costs: list[int] = []

    async def fill(ctx: Any) -> None:
        for key in keys:
            await ctx.ref(f"person/{key}").ask(Update(key, ()))

    async def drain(ctx: Any) -> None:
        entries = ctx.index("person", UniquePerson.by_email)
        for number, key in enumerate(keys):
            with lines_executed() as lines:
                assert entries.page(1) == [(key, key)]
                assert len(entries) == len(keys) - number
                await ctx.ref(f"person/{key}").ask(Delete())
            costs.append(lines.total())

    await run(system, fill)
    await run(system, drain)
    assert costs[-1] < 1.1 * costs[10]


def test_drafts_follow_writes_and_rollbacks() -> None:
    """[ACTOR-76], [ACTOR-117]"""
    random = Random(0)
    prefix = table_prefix("it/1", 0)
    keys = [prefix + bytes([number]) for number in range(8)]
    stored = sorted_map.SortedMap()
    stored.update(dict.fromkeys(keys[::2], b"stored"))
    actor = ActorDraft(stored, "it/1", Writes())
    index = IndexChanges(stored)
    history = [stored.copy()]
    for _ in range(500):
        if len(history) > 1 and random.random() < 0.5:
            history.pop()
            actor.pop()
            index.roll_back(len(history))
        else:
            writes = Writes()
            if random.random() < 0.1:
                writes.delete_prefix(prefix)
                index.add(len(history), dict.fromkeys(keys))
            writes.keys[random.choice(keys)] = random.choice([None, random.randbytes(2)])
            actor.push(writes)
            index.add(len(history), writes.keys)
            history.append(history[-1].copy())
            writes.apply_to(history[-1])
        if random.random() < 0.5:
            for draft in actor.read(), index.read(prefix, prefix, sorted_map.end_of(prefix)):
                assert list(draft.with_prefix(prefix)) == list(history[-1].with_prefix(prefix))


def test_a_paged_table_is_counted_once_while_its_rows_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-59] The count of the file's hidden rows stays correct, also in copies."""
    monkeypatch.setattr(rank_set, "WORD_BITS", 4)
    random = Random(0)
    hidden = rank_set.RankSet(100)
    model = set[int]()
    assert hidden.count(20, 80) == 0
    for _ in range(100):
        original = hidden
        before = len(model)
        hidden = original.copy()
        begin = random.randrange(98)
        width = random.choice([1, 1, 1, 2])
        hidden.add(begin, begin + width)
        model.update(range(max(begin, 20), min(begin + width, 80)))
        with lines_executed() as lines:
            assert (original.count(20, 80), hidden.count(20, 80)) == (before, len(model))
        assert width > 1 or not lines["_masks"]
