"""The users of the accounts: they send orders, ask, and observe."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from random import Random
from typing import TYPE_CHECKING, Any

from casty import (
    ActorFailedError,
    CastyError,
    MailboxFullError,
    NodeUnreachableError,
    NotExecutedError,
    ReplicatedRef,
)
from casty.cluster.system import parts_of
from casty.types import DeadLetter
from tests.simulation.apps.accounts import ACCOUNTS, BRIEF, PAYMENTS, UNLUCKY, Account, Order, Statement
from tests.simulation.apps.books import RUN_ID

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node

KINDS = ("transfer", "transfer", "transfer", "charge", "hold", "release", "look", "look", "close")


def _ref(node: Node, account: str) -> ReplicatedRef[Any]:
    """Unlike `lookup`, it does not wait, so calls keep their order."""
    if node.is_light:
        return node.light.ref(account, Account)
    return parts_of(node.started).replica_client.ref(account)


async def order(node: Node, caller: Hashable, account: str, kind: str, timeout: float, **fields: Any) -> None:
    """Asks an account. The orders and commands of one `caller` must keep their order."""
    world, began = node.world, node.world.clock.now
    call = world.history.begin((node.process, caller), f"{kind} from {node.name} to {account} at {began:.4f}")
    try:
        answer = await _ref(node, account).ask(Order(kind, call.number, **fields), timeout=timeout)
    except CastyError as error:
        world.counts[f"order: {type(error).__name__}"] += 1
        if not isinstance(error, ActorFailedError) or (refusal := RUN_ID.search(str(error))) is None:
            has_no_effect = isinstance(error, ActorFailedError | NodeUnreachableError | MailboxFullError)
            world.history.end(call, NotExecutedError(str(error)) if has_no_effect else error)
            _inspect_error(node, str(call), error, began, timeout)
            raise
        answer = refusal[0]
    else:
        world.counts["order: done"] += 1
    world.history.end(call, None)
    node.is_served = True
    if call.index is not None and (effect := world.books.effects[call.index, call.place]).id != answer:
        world.violate(
            "a reply is that of the run that took effect", f"{call} got {answer}, not that of {effect}"
        )


def _inspect_error(node: Node, call: str, error: CastyError, began: float, timeout: float) -> None:
    if not isinstance(error, ActorFailedError):
        node.inspect_delay(call, error, began, timeout, is_plain=True)
    elif began > node.world.unreadable_until or "UnreadableState" not in str(error):
        node.world.violate("some version runs each message", f"{call} has raised {error!r}")


async def query(node: Node, account: str, timeout: float) -> None:
    books, began = node.world.books, node.world.clock.now
    restores, needed = books.restores, len(books.states[account]) - 1
    try:
        run = await _ref(node, account).ask(Statement(), timeout=timeout)
    except CastyError as error:
        _inspect_error(node, f"a query of {node.name} to {account}", error, began, timeout)
        raise
    node.world.counts["query: done"] += 1
    node.is_served = True
    if restores == books.restores:
        books.position(account, run, needed, "a query is not stale")


async def send_and_query(node: Node, rng: Random) -> None:
    """Sends an order. A query does not overtake it."""
    world, account = node.world, rng.choice(ACCOUNTS)
    call = world.history.begin((node.process, "commands"), f"a send from {node.name} to {account}")
    await _ref(node, account).send(Order("look", call.number))
    await query(node, account, 5.0)
    if call.number not in node.dead_orders:
        world.history.end(call, None)


def note_dead_order(node: Node, sent: Order, dead: DeadLetter) -> None:
    node.dead_orders.add(sent.source)
    if not dead.may_be_handled:
        node.world.history.end(node.world.history.calls[int(sent.source)], NotExecutedError(dead.reason))


async def list_keys(node: Node, rng: Random) -> None:
    """Each account is listed, or is not, as it was at some moment of the call."""
    books = node.world.books
    restores, before = books.restores, {account: len(books.states[account]) - 1 for account in ACCOUNTS}
    found = [f"account/{key}" async for key in node.light.keys("account", timeout=rng.choice((0.05, 5.0)))]
    node.world.counts["keys: done"] += 1
    for account, least in before.items() if restores == books.restores else ():
        if found.count(account) not in {bool(state.run) for state in books.states[account][least:]}:
            node.world.violate("the keys are not stale", f"{node.name} has got {found}; wrong: {account}")


def start_calls(node: Node, rng: Random) -> None:
    """Begins some calls in one loop iteration. Commands for the ledger are among them, in the same session."""
    for _ in range(rng.choice((1, 1, 3, 6))):
        kind, timeout = rng.choice((*KINDS, "command", "query")), rng.choice((0.05, 5.0, 5.0, 10.0))
        account, other = rng.choices((*ACCOUNTS, BRIEF), k=2)
        if kind == "command":
            node.do(node.execute("commands", [0], timeout=timeout))
        elif kind == "query":
            node.do(query(node, account, timeout))
        else:
            fields = {
                "amount": rng.choice((1, 5, 20, UNLUCKY)),
                "to": PAYMENTS if kind == "charge" else other,
                "seconds": rng.choice((0.01, 0.5, 4.0)),
                "interval": rng.choice((0.0, 0.0, 1.5)),
            }
            node.do(order(node, "commands", account, kind, timeout, **fields))


async def observe(node: Node, account: str) -> None:
    """Notes the latest answer in the node. A restore may take it back."""
    world, books = node.world, node.world.books
    while True:
        restores, least, began = books.restores, len(books.states[account]) - 1, world.clock.now
        try:
            async for run in _ref(node, account).observe(Statement()):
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
