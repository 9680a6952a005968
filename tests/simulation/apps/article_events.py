"""Events that drop and build the indexes of articles, and the checks that builds finish."""

from __future__ import annotations

import math
from contextlib import aclosing
from functools import partial

from casty.cli.admin import repairs
from tests.replicated.inside import store_of
from tests.simulation.apps import article_clients, health
from tests.simulation.apps.articles import (
    ARTICLE,
    COLD_KEYS,
    HOT_KEYS,
    KEYS,
    LIBRARIAN,
    MARKER,
    NO_SLUG_INDEX,
    NO_TAG_INDEX,
    POINTS,
    SHARED_SLUGS,
    TAGS,
    Audit,
    Edit,
    Listing,
    Row,
    State,
    expected_rows,
    index_names,
)
from tests.simulation.apps.node import Node
from tests.simulation.apps.plan import KEEPS_FORMAT_4
from tests.simulation.apps.world import World

SERVES = "a healed cluster runs its articles"
BUILD_CALLS = "index calls for cold articles"
OBSERVER_SECONDS = 2.0
"""The time within which an observer must see a change. After 10 s, its query would run again in any case."""


def begin(world: World) -> None:
    """Write the articles in `COLD_KEYS`, which the workload never edits."""
    world.retry_on(SERVES, world.nodes[-1], article_clients.write_cold_articles)


def require_service(world: World) -> None:
    """Require that all indexes become readable once the articles that stop their builds are fixed."""

    async def fix_and_audit(node: Node) -> None:
        await article_clients.fix_invalid_articles(node, world.rng)
        await article_clients.audit(node, Audit(world.rng.getrandbits(32)))

    world.may_break_indexes = False
    world.retry_on("a build finishes", world.rng.choice(world.nodes), fix_and_audit)
    world.may_break_indexes = True


def require_nothing_left(world: World) -> None:
    """Delete all articles, and require that no member's store keeps any indexed value."""
    for key in KEYS:
        by_message = partial(article_clients.edit, message=Edit(key, None))
        by_repair = partial(article_clients.delete, key=key)
        world.retry_on(SERVES, world.nodes[-1], world.rng.choice((by_message, by_repair)))
    _require_no_index_data(world, "entries are deleted with their actors")


def _require_no_index_data(world: World, guarantee: str) -> None:
    marker = MARKER.encode()
    for host in world.members:
        world.retry_on("a healthy cluster serves", host, Node.probe)
        for key, value in store_of(world.programs[host].started).data.items(b"", b"\xff"):
            if marker in key + value:
                world.fail(guarantee, f"{world.name_of(host)} stores {key!r}")


def _start_burst(world: World, seconds: float) -> None:
    for node in world.running([world.rng.choice(world.clients)]):
        node.start_user(partial(article_clients.burst, seconds=seconds), f"stream {world.clock.now}")


def _deploy_and_disturb(world: World, features: frozenset[str]) -> None:
    """Deploy a version that must build an index. Write during the build, and perhaps kill its leader."""
    calls = world.counts[BUILD_CALLS] + world.rng.randint(1, len(COLD_KEYS))
    is_disturbed = False
    for host in world.rng.sample(world.members, len(world.members)):
        world.features[host] = features
        world.restart(host)
        if not is_disturbed and world.wait(1.5, lambda: world.counts[BUILD_CALLS] >= calls):
            is_disturbed = True
            _disturb_build(world)
        else:
            world.wait(1.0)


def _disturb_build(world: World) -> None:
    """Write to articles during an index build, and perhaps cut the leader's power."""
    _start_burst(world, 0.3)
    world.wait(world.rng.uniform(0, 2 * world.commit_seconds))
    leader = world.leader
    if leader is not None and leader.process is not None and world.rng.random() < 0.6:
        world.counts["leaders killed during a build"] += 1
        world.kill(leader, power=True)
    world.wait(2.0)


def index_rollback(world: World) -> None:
    """Roll back to a version that lacks some indexes or a constraint, write under it, and deploy again."""
    current = world.features[world.members[0]]
    missing = world.rng.choice(([NO_SLUG_INDEX], [SHARED_SLUGS], [NO_TAG_INDEX], [NO_SLUG_INDEX, NO_TAG_INDEX]))
    world.roll_out(current.union(missing), world.members)
    _start_burst(world, 0.5)
    world.wait(1.0)
    if world.faults is None and not index_names(current.union(missing)):
        _require_no_index_data(world, "a leader drops the indexes that it does not declare")
    if world.rng.random() < 0.5:
        world.try_on(world.nodes[-1], partial(article_clients.fix_invalid_articles, rng=world.rng))
    _deploy_and_disturb(world, current)


def index_migration(world: World) -> None:
    """Deploy a version that migrates an indexed attribute and renames its index, then rewrite the records."""

    async def migrate(node: Node) -> None:
        await repairs.ask(node.started, {"op": "migrate", "name": ARTICLE, "begin": True}, 5.0)

    world.unreadable_until = math.inf  # the old version may lead again after the new one has written
    world.used_features.add(POINTS)
    _deploy_and_disturb(world, world.features[world.members[0]] | {POINTS})
    if world.rng.random() < 0.7:
        world.try_on(world.nodes[-1], migrate)
    health.require_service(world)
    world.unreadable_until = world.clock.now


def index_repairs(world: World) -> None:
    """Repair articles under writes, and then restart a build by giving two articles the same slug."""
    host = world.nodes[-1]
    for _ in range(6):
        world.try_on(host, partial(article_clients.repair_at_random, rng=world.rng))
        world.try_on(host, partial(article_clients.audit, message=Audit(world.rng.getrandbits(32))))
        world.try_on(host, partial(article_clients.fix_invalid_articles, rng=world.rng))
    for key in HOT_KEYS[-2:]:
        world.try_on(host, partial(article_clients.edit, message=Edit(key, State())))
        world.try_on(host, partial(article_clients.set_attribute, key=key, attribute="slug", value="twin"))
    _disturb_build(world)
    world.try_on(host, partial(article_clients.audit, message=Audit(0)))


def observed_index(world: World) -> None:
    """Require that an observer whose query reads only an index sees the changes of messages and repairs."""
    health.require_service(world)
    world.may_break_indexes = False
    health.become_healthy(world)
    index = index_names(world.features[world.members[0]])[-1]
    host = world.nodes[-1]
    replies: list[list[Row]] = []

    async def observe(node: Node) -> None:
        async with aclosing(node.caller.ref(LIBRARIAN).observe(Listing(index))) as listings:
            async for rows in listings:
                replies[:] = [rows]

    async def compare(node: Node) -> None:
        expected = expected_rows(index, await article_clients.read_all_articles(node))
        if replies != [expected]:
            raise TimeoutError(f"its last reply is {replies}; expected {expected}")

    def require_latest_reply() -> None:
        deadline = world.clock.now + OBSERVER_SECONDS
        while (failure := world.try_on(host, compare)) is not None:  # the workload may edit in between
            if world.clock.now > deadline:
                world.fail("an observer follows an index", failure)
            world.wait(0.1)

    key = COLD_KEYS[0]
    world.wait(article_clients.TIMEOUT)  # until the operator's last repair has finished
    require_service(world)
    world.may_break_indexes = False
    observer = world.programs[host].start_task(observe(world.programs[host]))
    for change in (
        partial(article_clients.set_attribute, key=key, attribute="tags", value=list(TAGS)),
        partial(article_clients.delete, key=key),
        partial(article_clients.edit, message=Edit(key, State(key, TAGS[:1]))),
    ):
        require_latest_reply()
        world.retry_on(SERVES, host, change)
    require_latest_reply()
    observer.cancel()
    world.wait_until("calls finish", observer.done, "an observer")


def index_activation(world: World) -> None:
    """Write articles under store format 4, where no index may be stored or read, and then upgrade.

    Nobody activates format 5: the first upgraded leader must do so by itself, and build the indexes.
    """
    _start_burst(world, 0.5)
    world.wait(2.0)
    if world.counts["indexes audited"]:
        world.fail("no index is readable before format 5", "an audit has read one")
    _require_no_index_data(world, "no entries are stored before format 5")
    world.try_on(world.nodes[-1], partial(article_clients.fix_invalid_articles, rng=world.rng))
    _deploy_and_disturb(world, world.features[world.members[0]] - {KEEPS_FORMAT_4, NO_SLUG_INDEX})
    require_service(world)


EVENTS = (index_activation, index_rollback, index_migration, index_repairs, observed_index)
