"""The users of the accounts: they send orders, ask, and observe."""

from __future__ import annotations

import asyncio
import contextlib
from random import Random
from typing import TYPE_CHECKING, Any

from casty import ActorFailedError, CastyError, ResultLostError
from casty.testing.history import Call
from casty.types import DeadLetter
from tests.simulation.apps.accounts import ACCOUNTS, BRIEF, PAYMENTS, UNLUCKY, Order, Receipt, Statement
from tests.simulation.apps.books import RUN_ID

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node

KINDS = ("transfer", "transfer", "transfer", "charge", "hold", "release", "look", "look", "close")


LARGE_BYTES = 70_000


def _begin(node: Node, account: str, kind: str) -> Call:
    """All orders of one process have one order."""
    text = f"{kind} from {node.name} to {account} at {node.world.clock.now:.4f}"
    call = node.world.history.begin(node.process, text)
    node.orders.setdefault(account, []).append(call)
    return call


async def order(node: Node, account: str, kind: str, timeout: float, **fields: Any) -> None:
    """Asks an account."""
    world, began, call = node.world, node.world.clock.now, _begin(node, account, kind)
    message = Order(kind, call.number, **fields)
    try:
        answer = await node.in_time(str(call), node.caller.ref(account).ask(message, timeout=timeout), timeout)
    except CastyError as error:
        world.counts[f"order: {type(error).__name__}"] += 1
        if not isinstance(error, ActorFailedError) or (refusal := RUN_ID.search(str(error))) is None:
            world.history.end(call, error)
            if not (message.wants_receipt and isinstance(error, ResultLostError)):
                _inspect_error(node, str(call), error, began, timeout)
            raise
        answer = refusal[0]  # the books count such a run as an effect that changes nothing
    else:
        world.counts["order: done"] += 1
    world.history.end(call, None)
    node.is_served = True
    run = answer.run if isinstance(answer, Receipt) else answer.rstrip()
    if call.index is not None and (effect := world.books.effects[call.index, call.place]).id != run:
        world.violate("a reply is that of the run that took effect", f"{call} got {run}, not that of {effect}")


def _inspect_error(node: Node, call: str, error: CastyError, began: float, timeout: float) -> None:
    if not isinstance(error, ActorFailedError):
        node.inspect_error(call, error, began, timeout)
    elif began > node.world.unreadable_until or "UnreadableState" not in str(error):
        node.world.violate("some version runs each message", f"{call} has raised {error!r}")


async def query(node: Node, account: str, timeout: float) -> None:
    """The answer shows each earlier order of this node that ever takes effect."""
    world, books, began = node.world, node.world.books, node.world.clock.now
    restores, needed = books.restores, len(books.states[account]) - 1
    earlier, count = node.orders.pop(account, []), len(world.history.calls)
    try:
        run = await node.caller.ref(account).ask(Statement(), timeout=timeout)
    except CastyError as error:
        _inspect_error(node, f"a query of {node.name} to {account}", error, began, timeout)
        raise
    world.counts["query: done"] += 1
    node.is_served = True
    if restores != books.restores:
        return
    world.history.settle(node.process, count)
    books.position(account, run, needed, "a query is not stale")
    own = [books.effects[call.index, call.place] for call in earlier if call.index is not None]
    books.position(account, run, max((each.position for each in own), default=0), "a query shows own orders")


async def send_and_query(node: Node, rng: Random) -> None:
    """Sends an order. A query does not overtake it."""
    account = rng.choice(ACCOUNTS)
    call = _begin(node, account, "a send")
    await node.caller.ref(account).send(Order("release", call.number))
    await query(node, account, 5.0)
    if call.number not in node.dead_orders:
        node.world.history.end(call, None)


async def give_up_and_query(node: Node, rng: Random) -> None:
    """After a timeout or a cancellation, a query shows whether the order has taken effect."""
    account, seconds = rng.choice(ACCOUNTS), rng.choice((0.001, 0.01, 0.05))
    with contextlib.suppress(CastyError, TimeoutError):
        if rng.random() < 0.5:
            await order(node, account, "release", seconds)
        else:
            async with asyncio.timeout(seconds):
                await order(node, account, "release", 5.0)
    await query(node, account, 5.0)


def note_dead_order(node: Node, sent: Order, dead: DeadLetter) -> None:
    node.dead_orders.add(sent.source)
    if not dead.may_be_handled:
        node.world.history.refuse(node.world.history.calls[int(sent.source)], dead.reason)


async def list_keys(node: Node, rng: Random) -> None:
    """Each account is listed, or is not, as it was at some moment of the call."""
    books = node.world.books
    restores, before = books.restores, {account: len(books.states[account]) - 1 for account in ACCOUNTS}
    timeout = rng.choice((0.05, 5.0))

    async def read() -> list[str]:
        return [f"account/{key}" async for key in node.caller.keys("account", timeout=timeout)]

    found = await node.in_time("keys", read(), 3 * timeout)  # the earlier orders, a page, and an empty one
    node.world.counts["keys: done"] += 1
    for account, least in before.items() if restores == books.restores else ():
        if found.count(account) not in {bool(state.run) for state in books.states[account][least:]}:
            node.world.violate("the keys are not stale", f"{node.name} has got {found}; wrong: {account}")


def start_calls(node: Node, rng: Random) -> None:
    """Begins some calls in one loop iteration."""
    work = node.world.plan.work
    for _ in range(rng.choice((1, 1, 3, 6))):
        kind, timeout = rng.choice((*KINDS, "give up", "query")), rng.choice((0.05, 5.0, 5.0, 10.0))
        account, other = rng.choices((*ACCOUNTS, BRIEF), k=2)
        if kind == "give up":
            call = give_up_and_query(node, rng)
        elif kind == "query":
            call = query(node, account, timeout)
        else:
            fields = {
                "amount": rng.choice((1, 5, 20, UNLUCKY)),
                "to": PAYMENTS if kind == "charge" else other,
                "seconds": rng.choice((0.01, 0.5, 4.0)),
                "interval": rng.choice((0.0, 0.0, 1.5)),
                "padding": LARGE_BYTES if "large results" in work and rng.random() < 0.05 else 0,
                "wants_receipt": "unreadable results" in work and rng.random() < 0.1,
            }
            call = order(node, account, kind, timeout, **fields)
        node.maybe_cancel(node.do(call), rng)


async def observe(node: Node, account: str) -> None:
    """Notes the latest answer in the node. A restore may take it back."""
    world, books = node.world, node.world.books
    while True:
        restores, least, began = books.restores, len(books.states[account]) - 1, world.clock.now
        try:
            async for run in node.caller.ref(account).observe(Statement()):
                node.is_served, node.observed[account] = True, run
                world.counts["answers observed"] += 1
                if restores == books.restores:
                    least = books.position(account, run, least, "an observer never goes back")
                else:
                    restores, least = books.restores, 0
                began = world.clock.now
        except ActorFailedError as error:
            _inspect_error(node, f"the observer on {node.name}", error, began, 0.0)
        await asyncio.sleep(0.5)
