"""The publishers and subscribers of one process. Subscribers are loops or actors, and some are slow."""

import asyncio
import itertools
from contextlib import suppress
from random import Random
from typing import Final

from casty import Actor, Context, DistributedActorSystem, Gap, Mailbox, Presence, SystemStoppedError
from casty.errors import ActorStartError
from tests.simulation.topics.history import Bulletin, History, Life, Publication, Reading, Subscription

TOPICS: Final = ("a", "b", "c")
SLOW_SECONDS: Final = 0.4


class Plug(Actor[object]):
    """Sleeps for each number of seconds that it gets. Its full mailbox keeps the node from reading a peer."""

    mailbox = Mailbox(1)

    async def receive(self, msg: object, ctx: Context[object]) -> None:
        if isinstance(msg, float):
            await asyncio.sleep(msg)


class BulletinReader(Actor[Bulletin | Gap | Presence]):
    def __init__(self, application: Application, record: Subscription) -> None:
        self._application = application
        self._record = record

    async def on_start(self) -> None:
        record = self._record
        topic = self.context.system.topic(record.topic, Bulletin)
        await topic.subscribe_actor(self.context, present_as=record.name, backlog=record.backlog)
        self._application.record_return(record)

    async def receive(self, msg: object, ctx: Context[object]) -> None:
        await self._application.read(self._record, msg)


class Application:
    def __init__(self, system: DistributedActorSystem, life: Life, history: History, rng: Random) -> None:
        self.is_busy = True
        """Whether messages are published, and subscribers come and go."""
        self._system = system
        self._life = life
        self._history = history
        self._rng = rng
        self._numbers = itertools.count()

    async def run(self) -> None:
        await asyncio.sleep(self._rng.choice((0, 0, 0.002, 0.05, 1)))  # until then, the node uses no topics
        with suppress(SystemStoppedError):
            await asyncio.gather(self._talk(), self._listen(stays=True), self._listen(), self._listen())

    async def publish(self, topic: str) -> None:
        history = self._history
        await self._system.topic(topic, Bulletin).present()  # a node's first call waits for its peers
        running = history.running()
        self._life.reached |= {running[node] for node in self._system.peers if node in running}
        bulletin = Bulletin(self._life.number, next(self._numbers))
        history.publications.append(Publication(history.tick(), history.now(), self._life, topic, bulletin))
        await self._system.topic(topic, Bulletin).publish(bulletin)

    async def _talk(self) -> None:
        while self.is_busy:
            await self.publish(self._rng.choice(TOPICS))
            await asyncio.sleep(self._rng.choice((0, 0.001, 0.05, 0.3, 1)))

    async def _listen(self, *, stays: bool = False) -> None:
        rng = self._rng
        history = self._history
        while self.is_busy:
            is_slow = rng.random() < 0.25
            name = rng.choice((None, "shared", f"user {len(history.subscriptions)}"))
            backlog = 3 if is_slow else 1000
            record = Subscription(self._life, rng.choice(TOPICS), name, backlog, is_slow, history.now())
            history.subscriptions.append(record)
            await rng.choice((self._listen_in_loop, self._listen_in_actor))(record, stays)

    async def _listen_in_loop(self, record: Subscription, stays: bool) -> None:
        topic = self._system.topic(record.topic, Bulletin)
        async with topic.subscribe(present_as=record.name, backlog=record.backlog) as events:
            self.record_return(record)

            async def read_all() -> None:
                async for event in events:
                    await self.read(record, event)

            reading = asyncio.create_task(read_all())
            await self._wait_to_leave(record, stays)
            reading.cancel()

    async def _listen_in_actor(self, record: Subscription, stays: bool) -> None:
        try:
            actor = await self._system.spawn(BulletinReader, self, record)
        except ActorStartError as error:
            raise error.__cause__ or error from None
        await self._wait_to_leave(record, stays)
        await self._system.stop(actor, timeout=None)

    async def _wait_to_leave(self, record: Subscription, stays: bool) -> None:
        await asyncio.sleep(self._rng.choice((0.01, 1, 4, 12)) * self._rng.random())
        if stays or not self.is_busy:
            await asyncio.Event().wait()
        record.has_left = True

    def record_return(self, record: Subscription) -> None:
        record.returned_at = self._history.now()
        record.returned_tick = self._history.tick()

    async def read(self, record: Subscription, event: object) -> None:
        record.readings.append(Reading(self._history.tick(), self._history.now(), event))
        if record.is_slow:
            await asyncio.sleep(SLOW_SECONDS)
