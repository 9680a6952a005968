"""The messages of light clients to ordinary actors and to a singleton. Members relay them (spec CLIENT-5)."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING

from casty import Actor, ActorNotFoundError, CastyError, Context
from tests.simulation.apps.application import LEASE_SECONDS

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node
    from tests.simulation.apps.world import World

SINGLETON, MISSING = "post", "inbox-of-no-node"


@dataclass(slots=True)
class Letter:
    """One message. Only its number travels."""

    number: int
    sender: Hashable
    to: str
    sent_at: float
    is_ask: bool
    inbox: Inbox | None = None
    """The actor that has handled it."""
    failure: str = ""
    may_be_handled: bool = True


class Inbox(Actor[int]):
    """Checks each letter, and answers with its number."""

    def __init__(self, node: Node) -> None:
        self.started_at = node.world.clock.now
        self._world = node.world
        self._latest: dict[Hashable, int] = {}

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        world, letter = self._world, self._world.letters[msg]
        if letter.inbox is not None:
            world.violate("a message is handled at most once", str(letter))
        letter.inbox = self
        _check_refusal(world, letter)
        latest = self._latest[letter.sender] = max(msg, self._latest.get(letter.sender, msg))
        if latest > msg and not letter.is_ask and not letter.failure:  # a lost message may still arrive
            world.violate("relayed messages keep their order", f"{world.letters[latest]} overtakes {letter}")
        world.counts["letters handled"] += 1
        ctx.reply(msg)


async def open_inboxes(node: Node) -> None:
    """Each node has an inbox. The members share one more."""
    await node.started.spawn(Inbox, name=f"inbox-{node.name}", node=node)
    if node.is_member:
        await node.started.singleton(SINGLETON, lambda lease: Inbox(node), duration=LEASE_SECONDS)


def _check_refusal(world: World, letter: Letter) -> None:
    if letter.inbox is not None and not letter.may_be_handled:
        world.violate("a refused message is not handled", str(letter))


def note_failure(node: Node, letter: Letter, failure: str, *, may_be_handled: bool) -> None:
    """Takes the error of an ask, or a dead letter."""
    world = node.world
    world.counts[f"letters {'uncertain' if may_be_handled else 'refused'}"] += 1
    letter.failure, letter.may_be_handled = failure, may_be_handled
    _check_refusal(world, letter)
    if letter.to not in (SINGLETON, MISSING):  # all nodes have had a second to open their inboxes
        node.require_unhealthy("relays messages", str(letter), world.clock.now - letter.sent_at + 1.0)


def _write(node: Node, to: str, *, is_ask: bool) -> Letter:
    letters = node.world.letters
    letters.append(Letter(len(letters), (node.name, node.host.boots), to, node.world.clock.now, is_ask))
    return letters[-1]


async def send(node: Node, to: str) -> None:
    await node.light.ref(to, Inbox).send(_write(node, to, is_ask=False).number)


async def ask(node: Node, to: str, timeout: float) -> None:
    """After the reply, each earlier message to the same actor is handled, or a dead letter."""
    world, letter = node.world, _write(node, to, is_ask=True)
    try:
        answer = await node.light.ref(to, Inbox).ask(letter.number, timeout=timeout)
    except CastyError as error:
        failure = node.inspect_delay(str(letter), error, letter.sent_at, timeout, is_plain=False)
        is_refused = isinstance(error, ActorNotFoundError) or "was not sent" in str(error)
        note_failure(node, letter, failure, may_be_handled=not is_refused)
        raise
    if answer != letter.number or letter.inbox is None:
        world.violate("an ask gets its own reply", f"{letter} got {answer!r}")
        return
    for each in world.letters[: letter.number] if to != SINGLETON else ():
        is_due = (each.sender, each.to, each.is_ask) == (letter.sender, to, False)
        if is_due and each.sent_at > letter.inbox.started_at and each.inbox is None and not each.failure:
            world.violate("a sent message is handled or a dead letter", f"{each}, before {letter}")


async def write_some(node: Node, rng: Random, pause: float = 0.0, count: int = 3) -> None:
    """Sends letters to one actor, `pause` seconds apart. An ask follows them."""
    names = [f"inbox-{node.world.name_of(host)}" for host in node.world.nodes]
    to = rng.choice((*names, SINGLETON, SINGLETON, MISSING) if not pause else names)
    for _ in range(rng.randint(count // 2, count)):
        await send(node, to)
        if pause:
            await asyncio.sleep(pause)
    node.do(ask(node, to, rng.choice((2.0, 5.0))))
