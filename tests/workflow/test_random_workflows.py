"""Random workflows under crashes and failovers behave like a plain run of the same function."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

import casty
from casty.testing import run_with_faults
from casty.workflow import Flow, Workflow
from tests.support import seeds

ACCOUNTS = ("a", "b", "c", "fees")
OVERDRAFT = 50


@dataclass(frozen=True)
class Add(casty.Request[int]):
    amount: int


@dataclass(frozen=True)
class Halve(casty.Job[int]):
    number: int


@dataclass(frozen=True)
class Audit(casty.Job[None]):
    label: str


def add(balance: int, amount: int) -> int:
    if balance + amount < -OVERDRAFT:
        raise casty.ApplicationError("insufficient funds")
    return balance + amount


async def halve(job: Halve, ctx: object = None) -> int:
    if job.number % 5 == 0:
        raise casty.ApplicationError("refused")
    return job.number // 2


class Account(casty.ReplicatedActor[Add]):
    def __init__(self) -> None:
        self.balance = 0

    async def receive(self, msg: Add, ctx: casty.ReplicatedContext[Add]) -> None:
        self.balance = add(self.balance, msg.amount)
        ctx.reply(self.balance, to=msg)


async def transfer(name: str, source: str, target: str, amount: int, ctx: Any) -> object:
    """Cause one effect of each kind, and only then make the debit, which may be refused."""
    await ctx.ref(f"account/{ctx.key}-{target}").ask(Add(amount))
    await ctx.ref(f"account/{ctx.key}-fees").send(Add(1))
    ctx.enqueue(Audit(f"{ctx.key} {name}"))
    ctx.send_after(0, name)
    return await ctx.ref(f"account/{ctx.key}-{source}").ask(Add(-amount))


class RandomWorkflow(Workflow[str | None, list[object]]):
    @staticmethod
    async def run(flow: Flow) -> list[object]:
        random = Random(flow.key)
        results: list[object] = []
        for number in range(8):
            name = f"step {number}"
            amount = random.randint(1, 100)
            try:
                match random.choice(["once", "once", "once", "job", "jobs", "sleep"]):
                    case "once":
                        source, target = random.sample("abc", 2)
                        results.append(await flow.once(name, partial(transfer, name, source, target, amount)))
                    case "job":
                        results.append(await flow.job(name, Halve(amount)))
                    case "jobs":
                        results.append(await flow.jobs(name, [Halve(amount), Halve(amount + 1)]))
                    case _:
                        await flow.sleep(name, timedelta(milliseconds=10 * amount))
            except casty.ApplicationError:
                results.append(f"{name} failed")
        timers: list[str] = []
        while timer := await flow.receive(f"timer {len(timers)}", str, timedelta(seconds=30)):
            timers.append(timer)
        return [*results, sorted(timers)]


class PlainRun:
    """Stands in for both `Flow` and the actor's context, and runs each step at once in memory."""

    def __init__(self, key: str) -> None:
        self.key = key
        self.balances = Counter[str]()
        self.audits: set[str] = set()
        self.timers: list[str] = []

    async def once(self, name: str, action: Callable[[PlainRun], Awaitable[object]]) -> object:
        draft = PlainRun(self.key)
        draft.balances = self.balances.copy()
        result = await action(draft)
        self.balances = draft.balances
        self.audits |= draft.audits
        self.timers += draft.timers
        return result

    async def job(self, name: str, job: Halve) -> int:
        return await halve(job)

    async def jobs(self, name: str, jobs: Iterable[Halve]) -> list[int]:
        return [await halve(job) for job in jobs]

    async def sleep(self, name: str, delay: timedelta) -> None:
        pass

    async def receive(self, name: str, kind: type, timeout: timedelta) -> str | None:
        return self.timers.pop() if self.timers else None

    def ref(self, address: str) -> object:
        async def deliver(msg: Add) -> int:
            self.balances[address] = add(self.balances[address], msg.amount)
            return self.balances[address]

        return SimpleNamespace(ask=deliver, send=deliver)

    def enqueue(self, job: Audit) -> None:
        self.audits.add(job.label)

    def send_after(self, delay: float, msg: str) -> None:
        self.timers.append(msg)


@pytest.mark.extended
@seeds(2)
def test_random_workflows_have_the_results_and_effects_of_a_plain_run(seed: int) -> None:
    keys: list[str] = []
    audits: set[str] = set()

    async def audit(job: Audit, ctx: casty.JobContext) -> None:
        audits.add(job.label)

    def setup(system: casty.DistributedActorSystem) -> None:
        RandomWorkflow.declare(system, "random")
        system.replicate("account", Account)
        system.worker(Halve, halve)
        system.worker(Audit, audit)

    async def begin(system: casty.DistributedActorSystem, random: Random) -> None:
        key = str(random.getrandbits(64))
        await system.ref(f"random/{key}", RandomWorkflow).ask(None)
        keys.append(key)
        await asyncio.sleep(2)

    async def check(system: casty.DistributedActorSystem) -> None:
        assert keys
        for key in keys:
            plain = PlainRun(key)
            expected = await RandomWorkflow.run(cast("Flow", plain))
            assert await RandomWorkflow.result_of(system.ref(f"random/{key}")) == expected
            for account in ACCOUNTS:
                address = f"account/{key}-{account}"
                assert await system.ref(address, Account).ask(Add(0)) == plain.balances[address]
            assert {label for label in audits if label.startswith(f"{key} ")} == plain.audits

    run_with_faults(setup, begin, check, seeds=[seed], seconds=8)
