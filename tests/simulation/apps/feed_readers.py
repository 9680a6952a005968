"""Change feed consumers, which maintain a shared copy of the accounts as if in an external database."""

import asyncio
import contextlib
from collections.abc import Mapping
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from random import Random
from typing import TYPE_CHECKING

from casty import Changed, CursorExpiredError, Deleted, QueryFailed, UpToDate
from tests.simulation.apps.accounts import Statement

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node


@dataclass(frozen=True)
class FeedCopy:
    """A consumer's copy of the accounts, with the cursor at which to resume."""

    restores: int
    """The number of restores that had happened when this copy was started."""
    began: float
    runs: Mapping[str, str | None] = field(default_factory=dict[str, str | None])
    """The id of the last run of each account, or None where the query failed."""
    cursor: str | None = None


async def changes(node: Node, rng: Random) -> None:
    """Consume the change feed in short sessions, and then follow it for the final checks."""
    world = node.world
    if node.host not in (world.members[-1], world.clients[0]):
        return
    while world.is_working:
        if rng.random() < 0.1:
            world.feed_copy = None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(rng.choice((0.05, 0.5, 2.0))):
                await _read(node, items=rng.choice((1, 3, 100)))
        await asyncio.sleep(rng.uniform(0, 3 * world.plan.pause_seconds))
    node.observers.append(node.start_task(_follow(node)))


async def _follow(node: Node) -> None:
    while True:
        await _read(node, items=None)


async def _read(node: Node, items: int | None) -> None:
    """Apply up to `items` feed items to the shared copy, checking each. Return early after a restore."""
    world = node.world
    bank = node.world.bank
    began = node.world.clock.now
    restores = bank.restores
    least = len(bank.states) - 1
    copy = world.feed_copy or FeedCopy(restores, began)
    world.counts["changes: resumed"] += copy.cursor is not None
    try:
        async with aclosing(node.caller.changes("account", Statement(), after=copy.cursor)) as feed:
            async for item in feed:
                node.is_served = True
                world.counts[f"changes: {type(item).__name__}"] += 1
                if copy.restores < restores:
                    world.violate("a restore invalidates all cursors", f"{node.name} got {item} after {copy}")
                if restores < bank.restores:
                    return
                if isinstance(item, UpToDate):
                    least = bank.position_of_all(copy.runs, least)
                    node.copied = copy.runs
                else:
                    copy = replace(copy, runs=_apply_item(node, copy.runs, item, least, began))
                world.feed_copy = copy = replace(copy, cursor=item.cursor)
                if items is not None and (items := items - 1) == 0:
                    return
    except CursorExpiredError as error:
        world.counts["changes: CursorExpiredError"] += 1
        if copy.restores == bank.restores and copy.began > world.jumps_until:
            world.violate("a cursor expires only for a reason", f"{node.name} got {error!r} after {copy}")
        world.feed_copy = None


def _apply_item(
    node: Node,
    runs: Mapping[str, str | None],
    item: Changed[list[str]] | Deleted | QueryFailed,
    least: int,
    began: float,
) -> Mapping[str, str | None]:
    """Check that a feed item is not stale, and return `runs` updated with it."""
    account = f"account/{item.key}"
    if isinstance(item, QueryFailed):
        if began > node.world.unreadable_until or "UnreadableState" not in str(item.error):
            node.world.violate("some version can run each query", f"{node.name} got {item}")
        return {**runs, account: None}
    [run] = item.value if isinstance(item, Changed) else [""]
    node.world.bank.position([account], [run], least, "a change is not stale")
    return {**runs, account: run}
