"""The messages and helpers that the tests of topics share."""

import asyncio
from dataclasses import dataclass

from casty import Actor, Gap, Presence
from casty.monitoring.metrics import collect_actor_metrics
from casty.system import registry_of

LOST = Gap("news", "connection")
SLOW = Gap("news", "slow")
UNREADABLE = Gap("news", "unreadable")


@dataclass(frozen=True)
class Headline:
    number: int
    body: object = None


class NewsReader(Actor[Headline | Gap | Presence | str]):
    """Subscribes to "news" with the given options, and records its messages while `may_read` is set."""

    def __init__(self, **options):
        self.options = options
        self.seen = []
        self.may_read = asyncio.Event()
        self.may_read.set()

    async def on_start(self):
        self.topic = news(self.context.system)
        await self.topic.subscribe_actor(self.context, **self.options)

    async def receive(self, msg, ctx):
        await self.may_read.wait()
        self.seen.append(msg)


async def spawn_reader(system, kind=NewsReader, **options):
    reader = kind(**options)
    await system.spawn(lambda: reader)
    return reader


def news(system):
    return system.topic("news", Headline)


async def publish(system, *numbers, body=None):
    for number in numbers:
        await news(system).publish(Headline(number, body))


def headlines(*numbers):
    return [Headline(number) for number in numbers]


async def rest(events, seconds=1.0):
    """Return the events that arrive until there is a pause, or the iterator ends."""
    found = []
    try:
        while True:
            found.append(await asyncio.wait_for(anext(events), seconds))
    except TimeoutError, StopAsyncIteration:
        return found


def gap_counts(system):
    registry_of(system).measure()
    return collect_actor_metrics(registry_of(system), {})["topic_gaps_total"]
