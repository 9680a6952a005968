"""Random workflows under crashes and failovers behave like a plain run of the same function.

Random sagas, which messages and deadlines cancel, end fully done or fully undone. Meanwhile, an operator
pauses them, their workers stop gracefully, and due timers run before or after the workers' requests.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from itertools import batched
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

import casty
from casty.testing import run_with_faults
from casty.workflow import Flow, JobFailedError, Workflow, WorkflowEndedError
from tests.replicated.inside import delay_timers
from tests.support import seeds

ACCOUNTS = ("a", "b", "c", "fees")
OVERDRAFT = 50
ITEMS = range(4)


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


@dataclass(frozen=True)
class Book(casty.Job[None]):
    key: str
    item: int
    is_cancelable: bool
    timeout = 10


@dataclass(frozen=True)
class Release(casty.Job[None]):
    key: str
    item: int
    timeout = 10


class RandomSaga(Workflow[str | None, str]):
    """Books the `ITEMS` in steps that a `str` or a deadline may cancel, and releases them if one fails."""

    starts_with = type(None)

    @staticmethod
    async def run(flow: Flow) -> str:
        random = Random(flow.key)
        to_release: list[Release] = []
        for items in batched(ITEMS, random.randint(1, 3)):
            is_cancelable = random.random() < 0.8
            results = await flow.jobs(
                f"book {items}",
                [Book(flow.key, item, is_cancelable) for item in items],
                cancel_on=str if is_cancelable else (),
                cancel_after=timedelta(seconds=random.random()) if random.random() < 0.3 else None,
                return_exceptions=True,
            )
            for item, failure in zip(items, results, strict=True):
                if failure is None or failure.may_have_acted:
                    to_release.append(Release(flow.key, item))
            reasons = [failure.reason for failure in results if isinstance(failure, JobFailedError)]
            if reasons:
                await flow.jobs("release", to_release)
                return reasons[0]
        return "done"


class Bookings:
    """A slow, unreliable service. A release takes effect at once.

    A booking takes effect after a while, even if its handler has been canceled meanwhile. The service ignores
    the duplicates of a booking that it has completed, as it would with an idempotency key.
    """

    def __init__(self, random: Random) -> None:
        self.items = defaultdict[str, set[int]](set)
        self.canceled: set[str] = set()
        """The keys of the sagas that have accepted a message that cancels them."""
        self.started_after_cancellation: list[Book] = []
        self._random = random
        self._completed: set[Book] = set()

    async def run_worker(self, members: list[str], seconds: float) -> None:
        """Run a worker in a new client for some time, and then stop it without waiting for its attempts."""
        # An older worker may have taken a job just before its cancellation, but this one cannot have.
        canceled = self.canceled.copy()

        async def book(job: Book, ctx: casty.JobContext) -> None:
            if job.is_cancelable and job.key in canceled:
                self.started_after_cancellation.append(job)
            await self.book(job, ctx)

        async with casty.connect(members) as client:
            client.worker(Book, book, concurrency=20, stop_timeout=0)
            await asyncio.sleep(seconds)

    async def book(self, job: Book, ctx: casty.JobContext) -> None:
        if self._random.random() < 0.3:
            raise casty.Retry(0.5)
        await asyncio.shield(self._complete(job))
        if self._random.random() < 0.1:
            raise ConnectionError("the reply was lost")

    async def _complete(self, job: Book) -> None:
        await asyncio.sleep(2 * self._random.random())
        if job not in self._completed:
            self._completed.add(job)
            self.items[job.key].add(job.item)

    async def release(self, job: Release, ctx: casty.JobContext) -> None:
        self.items[job.key].discard(job.item)


async def operate(system: casty.DistributedActorSystem, action: str) -> None:
    """Pause or resume the sagas, as `casty actors` does, and retry until a leader has confirmed it."""
    while True:
        if system.leader_id is not None:
            with suppress(casty.CastyError):
                answer = await system.ref("$replicas", node=system.leader_id).ask(
                    {"op": action, "name": "saga"}
                )
                if "paused" in answer:
                    return
        await asyncio.sleep(0.1)


@pytest.mark.extended
@seeds(2)
def test_random_workflows_have_the_results_and_effects_of_a_plain_run(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys: list[str] = []
    audits: set[str] = set()
    bookings = Bookings(Random(seed))
    members: list[str] = []
    delays = Random(f"{seed} timers")
    delay_timers(monkeypatch, lambda: delays.choice([0, 0.3]))

    async def audit(job: Audit, ctx: casty.JobContext) -> None:
        audits.add(job.label)

    def setup(system: casty.DistributedActorSystem) -> None:
        RandomWorkflow.declare(system, "random")
        system.replicate("account", Account)
        system.worker(Halve, halve)
        system.worker(Audit, audit)
        RandomSaga.declare(system, "saga")
        members.append(str(system.listen))
        if seed % 2:  # The members' workers crash and freeze with them, but leave few jobs waiting.
            system.worker(Book, bookings.book, concurrency=20, stop_timeout=0)
        system.worker(Release, bookings.release)

    async def begin(system: casty.DistributedActorSystem, random: Random) -> None:
        key = str(random.getrandbits(64))
        await system.ref(f"random/{key}", RandomWorkflow).ask(None)
        saga = system.ref(f"saga/{key}", RandomSaga)
        await saga.ask(None)
        keys.append(key)
        await bookings.run_worker(members, random.random())
        is_paused = random.random() < 0.2
        if is_paused:
            await operate(system, "pause")
        if random.random() < 0.5:
            with suppress(WorkflowEndedError):
                await saga.ask("cancel")
                bookings.canceled.add(key)
        working = asyncio.create_task(bookings.run_worker(members, 1))
        if is_paused:
            await asyncio.sleep(0.5)
            await operate(system, "resume")
        await working

    async def check(system: casty.DistributedActorSystem) -> None:
        assert keys
        await operate(system, "resume")
        system.worker(Book, bookings.book, concurrency=20)
        for key in keys:
            plain = PlainRun(key)
            expected = await RandomWorkflow.run(cast("Flow", plain))
            assert await RandomWorkflow.result_of(system.ref(f"random/{key}")) == expected
            for account in ACCOUNTS:
                address = f"account/{key}-{account}"
                assert await system.ref(address, Account).ask(Add(0)) == plain.balances[address]
            assert {label for label in audits if label.startswith(f"{key} ")} == plain.audits

        endings = {key: await RandomSaga.result_of(system.ref(f"saga/{key}")) for key in keys}
        await asyncio.sleep(3)  # An attempt that a release had overtaken would end now.
        for key, ending in endings.items():
            assert ending in ("done", "cancelled", "timeout")
            assert bookings.items[key] == (set(ITEMS) if ending == "done" else set())
        assert bookings.started_after_cancellation == []

    run_with_faults(setup, begin, check, seeds=[seed], seconds=8)
