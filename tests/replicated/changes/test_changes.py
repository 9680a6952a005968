"""The change feed."""

import asyncio
from contextlib import aclosing
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

from casty import (
    ActorNotFoundError,
    Changed,
    Client,
    CursorExpiredError,
    Deleted,
    DistributedActorSystem,
    Query,
    QueryFailed,
    UpToDate,
)
from casty.replicated.changes import feed
from casty.replicated.store import change_index
from casty.replicated.store.keys import CHANGES, EXPIRY, TOMBSTONES
from casty.testing import Cluster
from tests.replicated import scripts
from tests.replicated.inside import now, stored
from tests.replicated.scripts import ADD, COUNT, NOTES, STOP, Context, Scripted, do, read
from tests.support import seeds

pytestmark = pytest.mark.extended


def setup(system: DistributedActorSystem) -> None:
    system.replicate("it", Scripted, changes=True)
    system.replicate("item", Scripted)


@dataclass
class Copy:
    """A consumer's copy of the feed's values, with its cursor."""

    values: dict[str, Any] = field(default_factory=dict[str, Any])
    cursor: str | None = None

    async def read(
        self, source: Client | DistributedActorSystem, query: Query[Any] = COUNT, most: int = 10_000
    ) -> bool:
        """Apply at most `most` feed items, and return whether the copy is up to date."""
        async with aclosing(source.changes("it", query, after=self.cursor)) as items:
            for _ in range(most):
                item = await anext(items)
                self.cursor = item.cursor
                match item:
                    case Changed(key, value) | QueryFailed(key, value):
                        self.values[key] = value
                    case Deleted(key):
                        self.values.pop(key, None)
                    case UpToDate():
                        return True
        return False


@seeds(3)
@pytest.mark.slow_except("0")
async def test_change_feed_consumer_that_resumes_misses_no_actor(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """[ACTOR-83], CHANGES-1, CHANGES-2: A consumer's copy matches the actors even if the feed is enabled late
    and
    then disabled by a deploy.
    """
    monkeypatch.setattr(feed, "PAGE_STEPS", 4)
    monkeypatch.setattr(change_index, "BUILD_KEYS", 3)
    random, model, copy, version = Random(seed), dict[str, int](), Copy(), [scripts.setup]
    system = await cluster.start(3, lambda member: version[-1](member))

    async def change() -> None:
        key = random.choice(["", *"abcdefghijklm"])
        if random.random() < 0.3:
            await system.ref(f"it/{key}", Scripted).ask(STOP)
            model.pop(key, None)
        else:
            model[key] = await system.ref(f"it/{key}", Scripted).ask(ADD)

    for _ in range(20):
        await change()
    for deployed in (setup, scripts.setup):
        version.append(deployed)
        for name in cluster.systems:
            await cluster.restart(name)
        for _ in range(30):
            for _ in range(random.randrange(5)):
                await change()
            if await copy.read(system, most=random.randrange(1, 7)):
                assert copy.values == model
        assert await copy.read(system)
        assert copy.values == model


async def test_a_reader_waits_for_changes_and_sees_whole_transactions(cluster: Cluster) -> None:
    """[ACTOR-83] The feed continues across a failover. Other actor types get no index."""
    system = await cluster.start(3, setup)

    async def both(self: Scripted, ctx: Context) -> None:
        await ctx.ref("it/a").ask(ADD)
        await ctx.ref("it/b").ask(ADD)

    async with cluster.connect() as client, aclosing(client.changes("it", COUNT)) as items:
        assert [type(await anext(items)) for _ in range(2)] == [UpToDate, UpToDate]
        for count in (1, 2):
            first = asyncio.ensure_future(anext(items))
            await system.ref("item/x", Scripted).ask(do(both))
            began = now()
            assert [await first, await anext(items)] == [Changed("a", count, ""), Changed("b", count, "")]
            assert isinstance(await anext(items), UpToDate)
            assert count > 1 or now() - began < 0.1
            await cluster.kill(await cluster.leader())
    assert all(stored(member, b"citem") == {} for member in cluster.systems.values())


async def test_change_feed_continues_when_its_query_fails_for_one_actor(cluster: Cluster) -> None:
    """[ACTOR-83]."""
    system, copy = await cluster.start(3, setup), Copy()
    for key in "abc":
        await system.ref(f"it/{key}", Scripted).ask(ADD)
    await copy.read(system, read(lambda self, ctx: ctx.ref("it/a").ask(COUNT) if ctx.key == "b" else 1))
    assert "cannot ask other actors" in str(copy.values.pop("b"))
    assert copy.values == {"a": 1, "c": 1}
    with pytest.raises(CursorExpiredError, match="another query"):
        await copy.read(system, NOTES)
    with pytest.raises(ActorNotFoundError, match="changes=True"):
        await anext(system.changes("item", COUNT))


async def test_a_cursor_expires_only_if_a_later_deletion_is_forgotten(cluster: Cluster) -> None:
    """[ACTOR-83], CHANGES-2."""
    system, early, late, new = await cluster.start(3, setup), Copy(), Copy(), Copy()
    for key in "abc":
        await system.ref(f"it/{key}", Scripted).ask(ADD)
    await early.read(system)
    await late.read(system)
    await system.ref("it/c", Scripted).ask(STOP)
    await cluster.advance(days=6, hours=23)
    await late.read(system)
    await cluster.advance(days=30)
    with pytest.raises(CursorExpiredError, match="no longer recorded"):
        await early.read(system)
    assert not await new.read(system, most=1)
    for copy in (late, new):
        assert await copy.read(system)
        assert copy.values == {"a": 1, "b": 1}


async def test_repeated_deletions_leave_one_tombstone(cluster: Cluster) -> None:
    """[ACTOR-83], CHANGES-1: Replacing a tombstone expires no cursor, and the last one lasts a full week."""
    system = await cluster.start(1, setup)
    actor = system.ref("it/door", Scripted)

    def key_counts() -> list[int]:
        return [len(stored(cluster.systems["n1"], prefix)) for prefix in (CHANGES, EXPIRY, TOMBSTONES)]

    await actor.ask(ADD)
    copy = Copy()
    await copy.read(system)
    for _ in range(3):
        await actor.ask(ADD)
        assert key_counts() == [1, 0, 0]
        await actor.ask(STOP)
        await cluster.advance(days=6)
        assert key_counts() == [1, 1, 1]
    assert await copy.read(system)
    assert copy.values == {}
    await cluster.advance(days=2)
    assert key_counts() == [0, 0, 0]
