"""Simulation events that drop and build the indexes of `Article` actors, and the checks that builds finish."""

import math
from contextlib import aclosing
from functools import partial

from casty.cli.admin import repairs
from casty.testing.sim.faults import FAULTS, Faults
from casty.testing.sim.process import Host
from tests.replicated.inside import store_of
from tests.simulation.apps import article_clients, health
from tests.simulation.apps.articles import (
    ARTICLE,
    BAD_SCORE,
    COLD_KEYS,
    HOT_KEYS,
    KEYS,
    LIBRARIAN,
    MARKER,
    NO_SLUG_INDEX,
    NO_TAG_INDEX,
    POINTS,
    POINTS_PER_SCORE,
    SHARED_SLUGS,
    TAGS,
    Audit,
    Edit,
    Listing,
    Row,
    State,
    expected_rows,
    index_names,
    invalid_articles,
)
from tests.simulation.apps.node import Node
from tests.simulation.apps.world import World

SERVES = "a healed cluster runs its articles"
BUILD_CALLS = "index calls for cold articles"
OBSERVER_SECONDS = 2.0
"""The time within which an observer must see a change. After 10 s, its query would run again in any case."""


def begin(world: World) -> None:
    """Create the articles in `COLD_KEYS`, which the random clients never edit, at the start of a simulation."""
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
    """Deploy a version that must build an index. Write during the build, and perhaps kill the leader.

    `features` selects the application version.
    """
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
    """Deploy a version without some index or its uniqueness, edit articles, and then undo the deploy."""
    current = world.features[world.members[0]]
    missing = world.rng.choice(([NO_SLUG_INDEX], [SHARED_SLUGS], [NO_TAG_INDEX], [NO_SLUG_INDEX, NO_TAG_INDEX]))
    world.roll_out(current.union(missing), world.members)
    _start_burst(world, 0.5)
    world.wait(1.0)
    for key in HOT_KEYS[-2:]:  # this succeeds if the version allows shared slugs, and then stops the next build
        world.try_on(world.nodes[-1], partial(article_clients.edit, message=Edit(key, State("twin"))))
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
    """Change articles with `casty actors set` and `delete`, and check the indexes after each command.

    Then force in a score for which an index method raises, so that the index's rebuild gets stuck, and perhaps
    kill the leader.
    """
    host = world.nodes[-1]
    for _ in range(6):
        world.try_on(host, partial(article_clients.repair_at_random, rng=world.rng))
        world.try_on(host, partial(article_clients.audit, message=Audit(world.rng.getrandbits(32))))
        world.try_on(host, partial(article_clients.fix_invalid_articles, rng=world.rng))
    key = HOT_KEYS[-1]
    attribute, scale = ("points", POINTS_PER_SCORE) if POINTS in world.used_features else ("score", 1)
    world.try_on(host, partial(article_clients.edit, message=Edit(key, State())))
    set_score = partial(article_clients.set_attribute, key=key, attribute=attribute, force=True)
    world.try_on(host, partial(set_score, value=BAD_SCORE * scale))
    _disturb_build(world)
    world.try_on(host, partial(article_clients.audit, message=Audit(0)))


def stale_members(world: World) -> None:
    """Deploy a version that lacks an index, first on a minority that tries to lead, then on a bare majority.

    While a majority declares the unique index, no message or operator command may create a duplicate, whatever
    the faults. Once the faults stop, articles must be writable whichever version the majority runs, even with
    the other members down.
    """
    health.require_service(world)
    require_service(world)
    rng = world.rng
    current = world.features[world.members[0]]
    members = rng.sample(world.members, len(world.members))
    minority = (len(members) - 1) // 2
    versions = [current | {feature} for feature in (NO_SLUG_INDEX, SHARED_SLUGS, NO_TAG_INDEX)]
    stale = members[:minority]
    for host in stale:
        world.roll_out(rng.choice(versions), [host])

    kinds = tuple(kind for kind in FAULTS if rng.random() < 0.15)
    if kinds:
        world.faults = Faults(world, f"{world.plan.seed} stale members", kinds, 1.0, 1.0)
        world.faults.start()
    for _ in range(2):
        _let_lead(world, rng.choice(stale))
        _try_to_duplicate_a_slug(world)
    health.require_service(world)

    world.take_down(members[-minority:] if rng.random() < 0.5 else [])
    _let_lead(world, rng.choice(stale))
    _try_to_duplicate_a_slug(world)
    _require_writes(world, "articles are writable beside a stale minority")
    world.retry_on(SERVES, world.nodes[-1], _check_slugs)

    world.take_down(host for host in members[-minority:] if host not in world.kept_down)
    world.roll_out(rng.choice(versions), members[:-minority])
    _require_writes(world, "a majority drops an index without waiting for the other members")
    world.roll_out(current, members[:-minority])
    world.bring_up()


def _let_lead(world: World, host: Host) -> None:
    """Try to transfer leadership to `host`. The transfer may fail, or be reversed at once."""
    world.try_on(host, lambda node: node.started.transfer_leadership(node.name, timeout=2.0))
    if world.leader is host:
        world.counts["stale leaders"] += 1


def _try_to_duplicate_a_slug(world: World) -> None:
    """Try to give one article the slug of another, by a repair and by a message, and require that both fail."""
    key, taken = COLD_KEYS[1], COLD_KEYS[-1]
    force = world.rng.random() < 0.5
    attempts = [
        partial(article_clients.set_attribute, key=key, attribute="slug", value=taken, force=force),
        partial(article_clients.edit, message=Edit(key, State(taken))),
    ]
    for attempt in world.rng.sample(attempts, 2):
        world.try_on(world.nodes[-1], attempt)
    _start_burst(world, 0.2)
    world.wait(world.rng.uniform(0.2, 2.0))
    world.try_on(world.nodes[-1], _check_slugs)


async def _check_slugs(node: Node) -> None:
    states = await article_clients.read_all_articles(node)
    if duplicates := invalid_articles("by_slug", states):
        guarantee = "no duplicate after a unique index was complete, while a majority declares it"
        node.world.violate(guarantee, str({key: states[key].slug for key in duplicates}))


def _require_writes(world: World, guarantee: str) -> None:
    """Require that an edit which changes an article succeeds."""
    key = COLD_KEYS[1]
    for tags in (TAGS[:2], TAGS[:1]):  # at least one of the two is a change
        world.retry_on(
            guarantee, world.nodes[-1], partial(article_clients.edit, message=Edit(key, State(key, tags)))
        )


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


EVENTS = (index_rollback, index_migration, index_repairs, stale_members, observed_index)
