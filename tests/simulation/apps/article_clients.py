"""Simulated clients that edit `Article` actors and check their indexes, and an operator who repairs them."""

import asyncio
import contextlib
from random import Random
from typing import TYPE_CHECKING

from casty import ActorFailedError, CastyError, DuplicateError, SerializationError
from casty.cli.admin import repairs
from casty.cli.admin.repairs import _encode_literal
from tests.simulation.apps.articles import (
    BAD_SCORE,
    COLD_KEYS,
    HOT_KEYS,
    LIBRARIAN,
    MARKER,
    POINTS,
    POINTS_PER_SCORE,
    SLUGS,
    TAGS,
    Audit,
    Census,
    Edit,
    RejectedError,
    Review,
    ReviewLater,
    State,
    address_of,
    index_names,
    invalid_articles,
)

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node

TIMEOUT = 2.0
AUDIT_TIMEOUT = 0.5
"""The timeout of calls that read an index. It is short, because they are retried while a build is stuck."""
BODY_BYTES = 1500
"""The size of each article in `COLD_KEYS`. Together, they force a paged store to read from its snapshot."""


async def articles(node: Node, rng: Random) -> None:
    """Keep starting random edits of articles and checks of their indexes, until the simulation's workload ends.

    Sometimes also change articles as an operator would, which can block or unblock an index build.
    """
    world = node.world
    while world.is_working:
        start_call(node, rng)
        if world.may_break_indexes and rng.random() < 0.15:
            node.start_task(repair_at_random(node, rng))
        elif world.may_break_indexes and rng.random() < 0.3:
            node.start_task(fix_invalid_articles(node, rng))
        await asyncio.sleep(rng.uniform(0.001, 2 * world.plan.pause_seconds))


async def burst(node: Node, rng: Random, seconds: float) -> None:
    """Make frequent calls for `seconds`, so that some of them run between the steps of an index build."""
    until = node.world.clock.now + seconds
    while node.world.clock.now < until:
        start_call(node, rng)
        await asyncio.sleep(rng.uniform(0.001, 0.04))


def start_call(node: Node, rng: Random) -> None:
    seed = rng.getrandbits(32)
    chance = rng.random()
    if chance < 0.65:
        call = edit(node, draw_edit(rng))
    elif chance < 0.85:
        call = audit(node, Review(tuple(draw_edit(rng) for _ in range(rng.randint(1, 4))), seed))
    elif chance < 0.92:
        call = audit(node, Audit(seed))
    else:
        call = _review_later(node, ReviewLater(seed, uses_timer=rng.random() < 0.5))
    node.maybe_cancel(node.start_task(call), rng)


def draw_edit(rng: Random, keys: tuple[str, ...] = HOT_KEYS) -> Edit:
    """Return a random message that changes or deletes one of the articles in `keys`.

    The message may contain further edits, which that article sends to others in the same transaction. They
    never target an article that is waiting for their reply, because that would be a cycle of calls.
    """
    key = rng.choice(keys)
    others = tuple(each for each in keys if each != key)
    count = rng.choice((0, 0, 0, 1, 2)) if len(others) > len(HOT_KEYS) - 3 else 0
    nested = tuple(draw_edit(rng, others) for _ in range(count))
    score = BAD_SCORE if rng.random() < 0.05 else rng.randint(-2, 3)
    state = State(rng.choice(("", *SLUGS)), tuple(rng.choices(TAGS, k=rng.randint(0, 3))), score)
    is_rejected = rng.random() < (0.4 if nested else 0.05)
    return Edit(key, None if rng.random() < 0.15 else state, nested, is_rejected)


async def edit(node: Node, message: Edit) -> None:
    """Send an edit. A duplicate or a rejection is a normal outcome."""
    try:
        await node.caller.ref(address_of(message.key)).ask(message, timeout=TIMEOUT)
    except DuplicateError as error:
        node.world.counts["duplicates refused"] += 1
        if MARKER in repr(error) + str(error):
            node.world.violate("errors contain no indexed values", str(error))
    except RejectedError:
        node.world.counts["edits rejected"] += 1


async def audit(node: Node, message: Audit | Review) -> None:
    """Ask the `Librarian` actor to compare the indexes with the articles.

    If an index is incomplete, the call must abort and be retryable.
    """
    world = node.world
    began = world.clock.now
    try:
        was_readable = await node.caller.ref(LIBRARIAN).ask(message, timeout=AUDIT_TIMEOUT)
    except ActorFailedError as error:
        if began > world.unreadable_until:
            world.violate("a read of an incomplete index can be retried", f"{message} raised {error!r}")
        raise
    if not was_readable:
        world.violate("a read of an incomplete index aborts the transaction", f"{message} got a reply")


async def _review_later(node: Node, message: ReviewLater) -> None:
    """Schedule an audit of the indexes. The final checks require that it has run, and is not a dead letter."""
    await node.caller.ref(LIBRARIAN).ask(message, timeout=TIMEOUT)


async def write_cold_articles(node: Node) -> None:
    for number, key in enumerate(COLD_KEYS):
        state = State(key, (TAGS[number % len(TAGS)],), number % 3)
        await edit(node, Edit(key, state, padding=BODY_BYTES))


async def read_all_articles(node: Node) -> dict[str, State]:
    """Return the state of every article by key, without reading an index."""
    states: dict[str, State] = await node.caller.ref(LIBRARIAN).ask(Census(), timeout=TIMEOUT)
    return states


# ------------------------------------------------------------------------------------------------------ repairs


async def set_attribute(node: Node, key: str, attribute: str, value: object, *, force: bool = False) -> None:
    """Replace an attribute of an article, as `casty actors set` does. A refusal is a normal outcome."""
    encoded = _encode_literal(repr(value))
    request = {"op": "set", "actor": address_of(key), "attribute": attribute, "value": encoded, "force": force}
    try:
        answer = await repairs.ask(node.started, request, TIMEOUT)
    except SerializationError as error:
        if MARKER in str(error):
            node.world.violate("errors contain no indexed values", str(error))
        answer = {"refusal": "index"}
    node.world.counts[f"articles set: {answer.get('refusal', 'done')}"] += 1


async def delete(node: Node, key: str) -> None:
    """Delete an article, as `casty actors delete` does."""
    answer = await repairs.ask(node.started, {"op": "delete", "actor": address_of(key), "start": b""}, TIMEOUT)
    node.world.counts["articles deleted by an operator"] += answer["done"]


async def repair_at_random(node: Node, rng: Random) -> None:
    """Delete an article or set one of its attributes, perhaps to a value that an index cannot accept."""
    key = rng.choice(HOT_KEYS)
    force = rng.random() < 0.5
    match rng.choice(("delete", "slug", "slug", "tags", "score")):
        case "delete":
            await delete(node, key)
        case "slug":
            await set_attribute(node, key, "slug", rng.choice(SLUGS), force=force)
        case "tags":
            await set_attribute(node, key, "tags", rng.sample(TAGS, 2), force=force)
        case _ if POINTS not in node.world.used_features:
            await set_attribute(node, key, "score", rng.choice((1, BAD_SCORE)), force=force)
        case _:
            await set_attribute(node, key, "points", rng.choice((1, BAD_SCORE)) * POINTS_PER_SCORE, force=force)


async def fix_invalid_articles(node: Node, rng: Random) -> None:
    """Change or delete each article whose duplicate slug or bad score would block an index build.

    Each fix is a message or an operator's command, chosen at random. One that fails is ignored.
    """
    states = await read_all_articles(node)
    for index in index_names(()):
        for key in invalid_articles(index, states):
            node.world.counts["articles that stopped a build"] += 1
            remedy = rng.choice(("edit", "stop", "delete", "set"))
            with contextlib.suppress(CastyError):  # the next attempt finds the article again
                if remedy == "set" and index == "by_slug":
                    await set_attribute(node, key, "slug", "")
                elif remedy == "delete":
                    await delete(node, key)
                else:
                    await edit(node, Edit(key, None if remedy == "stop" else State(tags=states[key].tags)))
