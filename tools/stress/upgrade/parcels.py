"""The upgrade drill's workflow, whose instances live long enough to span a restart on another version."""

import asyncio
import itertools
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Final

from casty import Client, DistributedActorSystem, Job, JobContext, ReplicatedActor, ReplicatedContext
from casty.workflow import Flow, Workflow
from stress.nodes import CheckError, until_answered

WAITING: Final = 30
"""The number of unfinished workflows that each client keeps, so that every restart interrupts some."""

PAUSE_SECONDS: Final = 0.3


@dataclass(frozen=True)
class Weigh(Job[int]):
    number: int
    timeout = 5.0


async def weigh(job: Weigh, ctx: JobContext) -> int:
    return 2 * job.number


class Depot(ReplicatedActor[None]):
    """Replies with the number of earlier messages, which reveals a step that ran twice."""

    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: None, ctx: ReplicatedContext[None]) -> None:
        ctx.reply(self.count)
        self.count += 1


class Parcel(Workflow[int | str, list[int]]):
    """Receives its number, runs a job and sleeps. Once it gets the name of a depot, it checks in there."""

    @staticmethod
    async def run(flow: Flow) -> list[int]:
        number = await flow.receive("number", int)
        weight = await flow.job("weigh", Weigh(number))
        await flow.sleep("travel", timedelta(seconds=2))
        depot = await flow.receive("depot", str)
        position = await flow.once("check in", lambda ctx: ctx.ref(f"depot/{depot}").ask(None))
        return [weight, position]


def declare(system: DistributedActorSystem) -> None:
    system.replicate("depot", Depot)
    Parcel.declare(system, "parcel")


async def send_parcels(client: Client, log: Path) -> None:
    """Keep starting and ending instances, and log each that ends. Raise CheckError if a result is wrong."""
    depot = log.stem

    async def tell(number: int, message: int | str) -> None:
        parcel = client.ref(f"parcel/{depot}-{number}", Parcel)
        await until_answered(partial(parcel.ask, message, idempotency_key=str(message)))

    with log.open("a", buffering=1, encoding="ascii") as file:
        for newest in itertools.count():
            await tell(newest, newest)
            oldest = newest - WAITING
            if oldest < 0:
                continue
            await tell(oldest, depot)
            result = await until_answered(
                partial(Parcel.result_of, client.ref(f"parcel/{depot}-{oldest}", Parcel))
            )
            if result != [2 * oldest, oldest]:
                raise CheckError(f"parcel {oldest} ended with {result}; expected {[2 * oldest, oldest]}")
            file.write(f"{oldest}\n")
            await asyncio.sleep(PAUSE_SECONDS)
