"""Calls that clients make to the accounts, each of which checks its outcome against the `BankModel`."""

import asyncio
import contextlib
from collections.abc import Collection
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING, Any

from casty import ActorFailedError, CastyError, IdempotencyKeyReusedError, NotPermittedError, ResultLostError
from casty.testing.history import Call
from casty.types import DeadLetter
from tests.simulation.apps.accounts import (
    ACCOUNTS,
    BRIEF,
    UNLUCKY,
    Answer,
    Ask,
    Declined,
    Notice,
    Order,
    Statement,
    to_answer,
)
from tests.simulation.apps.bank_model import has_expired

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node

KINDS = ("transfer", "transfer", "hold", "hold", "release", "cancel", "look", "close")

LARGE_BYTES = 70_000


def _begin(node: Node, account: str, kind: str) -> Call:
    """Record the start of a call in the history, which checks that each process's calls stay in order."""
    text = f"{kind} from {node.name} to {account} at {node.world.clock.now:.4f}"
    call = node.world.history.begin(node.process, text)
    node.orders.setdefault(account, []).append(call)
    return call


async def _ask(node: Node, name: str, account: str, sent: Order, timeout: float, key: str | None) -> Answer:
    """Send an order and return the `Answer` of the run that handled it. Raise if no run's answer arrives."""
    world = node.world
    began = node.world.clock.now
    try:
        ask = node.caller.ref(account).ask(sent, timeout=timeout, idempotency_key=key)
        answer = to_answer(await node.check_timeout(name, ask, timeout))
    except (CastyError, Declined) as error:
        world.counts[f"order: {type(error).__name__}"] += 1
        answer = to_answer(error)
        if isinstance(error, CastyError) and not (isinstance(error, ActorFailedError) and answer.run):
            if not _is_provoked(node, account, sent, error):
                _check_error(node, name, error, began, timeout)
            raise
    else:
        world.counts["order: done"] += 1
    node.is_served = True
    return answer


def _is_provoked(node: Node, account: str, sent: Order, error: CastyError) -> bool:
    """Return whether the order was designed to cause this error."""
    match error:
        case ResultLostError():
            return sent.wants_receipt
        case NotPermittedError():
            return isinstance(sent, Notice)
        case IdempotencyKeyReusedError():
            if all(run.order == sent for run in node.world.bank.keyed[account, sent.source]):
                node.world.violate(
                    "key reuse is reported only for a different message", f"{sent} got {error!r}"
                )
            return True
        case _:
            return False


async def order(
    node: Node, account: str, kind: str, timeout: float, *, is_forged: bool = False, **fields: Any
) -> None:
    """Send an order, and check that the answer comes from the run that committed.

    A run that raises counts as committed, although it changes nothing.
    """
    world = node.world
    call = _begin(node, account, kind)
    message = (Notice if is_forged else Order)(kind, call.number, **fields)
    try:
        answer = await _ask(node, str(call), account, message, timeout, None)
    except CastyError as error:
        world.history.end(call, error)
        raise
    world.history.end(call, None)
    if call.index is not None and answer != (
        (run := world.bank.effects[call.index, call.position]).error,
        run.id,
    ):
        world.violate("a reply comes from the committed run", f"{call} got {answer}; committed: {run}")


async def order_once(node: Node, account: str, message: Order, timeout: float) -> None:
    """Send an order with its `source` as the idempotency key, and check that retries get the first answer."""
    bank = node.world.bank
    name = f"{message} from {node.name} to {account}"
    runs = bank.keyed[account, message.source]
    earlier = runs.copy()
    time = bank.time
    restores = bank.restores
    answer = await _ask(node, name, account, message, timeout, str(message.source))
    run = next((run for run in runs if (run.error, run.id) == answer and run.order == message), None)
    if run is None:
        node.world.violate("a retry gets the first answer", f"{name} got {answer}; its runs: {runs}")
    elif run in earlier and restores == bank.restores:
        node.world.counts["retries answered from the store"] += 1
        if run.error == "ActorFailedError" or has_expired(run, time):
            node.world.violate(
                "keys expire, and store no failures", f"{name} got the answer of {run} at {time}"
            )


def _check_error(node: Node, call: str, error: CastyError, began: float, timeout: float) -> None:
    if not isinstance(error, ActorFailedError):
        node.check_ask_failure(call, error, began, timeout)
    elif began > node.world.unreadable_until or "UnreadableState" not in str(error):
        node.world.violate("some version can run each message", f"{call} raised {error!r}")


async def query(node: Node, account: str, timeout: float, others: tuple[str, ...] = ()) -> None:
    """Query accounts, and check that the reply is a consistent, current state that includes earlier orders."""
    world = node.world
    bank = node.world.bank
    began = node.world.clock.now
    restores = bank.restores
    needed = len(bank.states) - 1
    earlier = node.orders.pop(account, [])
    count = len(world.history.calls)
    try:
        runs = await node.caller.ref(account).ask(Statement(others), timeout=timeout)
    except CastyError as error:
        _check_error(node, f"a query of {node.name} to {account}", error, began, timeout)
        raise
    world.counts["query: done"] += 1
    node.is_served = True
    if restores != bank.restores:
        return
    world.history.settle(node.process, count)
    accounts = account, *others
    bank.position(accounts, runs, needed, "a query is consistent and not stale")
    own = [bank.effects[call.index, call.position] for call in earlier if call.index is not None]
    bank.position(
        accounts, runs, max((each.position for each in own), default=0), "a query reads its caller's writes"
    )


async def send_and_query(node: Node, rng: Random) -> None:
    """Send an order without waiting, and check that the following query does not overtake it."""
    account = rng.choice(ACCOUNTS)
    call = _begin(node, account, "a send")
    await node.caller.ref(account).send(Order("release", call.number))
    await query(node, account, 5.0)
    if call.number not in node.dead_orders:
        node.world.history.end(call, None)


async def give_up_and_query(node: Node, rng: Random) -> None:
    """Abandon an order by timeout or cancellation, and check that a query then settles its outcome."""
    account = rng.choice(ACCOUNTS)
    seconds = rng.choice((0.001, 0.01, 0.05))
    with contextlib.suppress(CastyError, TimeoutError):
        if rng.random() < 0.5:
            await order(node, account, "release", seconds)
        else:
            async with asyncio.timeout(seconds):
                await order(node, account, "release", 5.0)
    await query(node, account, 5.0)


def record_dead_order(node: Node, sent: Order, dead: DeadLetter) -> None:
    node.dead_orders.add(sent.source)
    if isinstance(sent.source, int) and not dead.may_be_handled:
        node.world.history.refuse(node.world.history.calls[sent.source], dead.reason)


async def list_keys(node: Node, rng: Random) -> None:
    """List the accounts, and check that each one's presence or absence was true at some point in the call."""
    bank = node.world.bank
    restores = bank.restores
    least = len(bank.states) - 1
    timeout = rng.choice((0.05, 5.0))

    async def read() -> list[str]:
        return [f"account/{key}" async for key in node.caller.keys("account", timeout=timeout)]

    found = await node.check_timeout("keys", read(), 3 * timeout)  # earlier orders and two pages
    node.world.counts["keys: done"] += 1
    for account in ACCOUNTS if restores == bank.restores else ():
        exists = {bank.runs_of([account], each) != [""] for each in range(least, len(bank.states))}
        if found.count(account) not in exists:
            node.world.violate("the keys are not stale", f"{node.name} got {found}; wrong: {account}")


def draw_accounts(rng: Random) -> tuple[str, ...]:
    """Choose one to three accounts for a query."""
    return tuple(rng.sample(ACCOUNTS, rng.choice((1, 2, 3))))


def _draw_fields(work: Collection[str], rng: Random, chain: tuple[str, ...]) -> dict[str, Any]:
    """Draw the fields of an order for the last account in `chain`, the stack of asking accounts.

    Nested asks often revisit an account, and occasionally one in `chain`, which is a reentrancy error.
    """
    asks = list[Ask]()
    free = [each for each in ACCOUNTS if each not in chain]
    for _ in range(rng.choice((0, 0, 0, 1, 2, 3)[: 7 - len(chain)]) if "transactions" in work and free else 0):
        account = rng.choice(free if rng.random() < 0.9 else chain)
        fields = _draw_fields(work, rng, (*chain, account) if account in free else ACCOUNTS)
        asked = Order(rng.choice(KINDS), "ask", **fields) if rng.random() < 0.8 else None
        asks.append(Ask(account, asked, catches=rng.random() < 0.8))
    return {
        "amount": rng.choice((1, 5, 20, UNLUCKY)),
        "to": rng.choice((*ACCOUNTS, BRIEF)),
        "seconds": rng.choice((-1.0, 0.0105, 0.5, 4.0)),
        "is_dated": rng.random() < 0.5,
        "interval": rng.choice((0.0, 0.0, 1.5)),
        "asks": tuple(asks),
        "error": rng.choice(("Declined", "Refused")) if rng.random() < (0.3 if asks else 0.1) else "",
        "jobs": rng.choice((1, 2)) if "jobs" in work and rng.random() < 0.15 else 0,
    }


def _draw_keyed(node: Node, rng: Random) -> tuple[str, Order]:
    """Draw an account and an order with an idempotency key: a new one, a retry, or a retry that differs."""
    known = node.world.keyed_orders
    if not known or rng.random() < 0.4:
        account = rng.choice(ACCOUNTS)
        fields = _draw_fields(node.world.plan.work, rng, (account,))
        known.append((account, Order(rng.choice(KINDS), f"key-{len(known)}", **fields)))
        return known[-1]
    account, message = rng.choice(rng.choice((known[-2:], known)))
    return account, replace(message, amount=2) if rng.random() < 0.2 else message


def start_calls(node: Node, rng: Random) -> None:
    """Start several random calls in the same event loop iteration."""
    work = node.world.plan.work
    kinds = (*KINDS, "give up", "query", *("once", "once", "send once") * ("keys" in work))
    for _ in range(rng.choice((1, 1, 3, 6))):
        kind = rng.choice(kinds)
        timeout = rng.choice((0.05, 5.0, 5.0, 10.0))
        if kind == "give up":
            call = give_up_and_query(node, rng)
        elif kind == "query":
            account, *others = draw_accounts(rng)
            call = query(node, account, timeout, tuple(others))
        elif kind == "send once":
            account, message = _draw_keyed(node, rng)
            call = node.caller.ref(account).send(message, idempotency_key=str(message.source))
        elif kind == "once":
            call = order_once(node, *_draw_keyed(node, rng), timeout)
        else:
            account = rng.choice((*ACCOUNTS, BRIEF))
            fields: dict[str, Any] = _draw_fields(work, rng, (account,)) | {
                "padding": LARGE_BYTES if "large results" in work and rng.random() < 0.05 else 0,
                "wants_receipt": "unreadable results" in work and rng.random() < 0.1,
                "is_forged": rng.random() < 0.02,
            }
            call = order(node, account, kind, timeout, **fields)
        node.maybe_cancel(node.start_task(call), rng)


async def observe(node: Node, accounts: tuple[str, ...]) -> None:
    """Observe accounts forever, and check that replies never go back in time except after a restore."""
    world = node.world
    bank = node.world.bank
    while True:
        restores = bank.restores
        least = len(bank.states) - 1
        began = world.clock.now
        try:
            async for runs in node.caller.ref(accounts[0]).observe(Statement(accounts[1:])):
                node.is_served = True
                node.observed[accounts] = runs
                world.counts["answers observed"] += 1
                if restores == bank.restores:
                    least = bank.position(accounts, runs, least, "an observer never sees an older state")
                else:
                    restores = bank.restores
                    least = 0
                began = world.clock.now
        except ActorFailedError as error:
            _check_error(node, f"the observer on {node.name}", error, began, 0.0)
        await asyncio.sleep(0.5)
