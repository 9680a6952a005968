"""The actors and jobs of the application, and the code that calls them from each node and client."""

import asyncio
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final

from casty import (
    Actor,
    ActorRef,
    Client,
    Context,
    DistributedActorSystem,
    Done,
    Job,
    JobContext,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Table,
)
from casty.testing.sim.loop import SimulatedLoop
from casty.types import Lease
from tests.simulation.graceful_stops.history import Call, FinishedJob, History, Message
from tests.simulation.graceful_stops.plan import MEMBERS, NODES, REMOTE_SEND, Plan, Traffic

HANDLER_SECONDS: Final = 0.002
HANDLER_BYTES_PER_SECOND: Final = 2e6
JOB_SECONDS: Final = (0, 0.05, 0.5, 3)
REPLY_FACTOR: Final = 4
"""How many times larger a reply is than its request, so that replies queue up on a slow link."""

HANG: Final = b"hang"
"""The payload that makes the handler of a distributed actor run until it is cancelled."""

SENDS_FROM_ON_STOP: Final = 3
"""How many messages of each kind a node's named actor sends from `on_stop`."""


@dataclass(frozen=True)
class Work(Job[None]):
    number: int


@dataclass(frozen=True)
class Enqueue:
    number: int


@dataclass(frozen=True)
class ReadNumbers(Query[list[int]]):
    pass


type LedgerMessage = Message | Enqueue | Done[Work] | ReadNumbers


class Ledger(ReplicatedActor[LedgerMessage]):
    """Stores the numbers of the messages that it handles and of the jobs that are done, in order."""

    def __init__(self) -> None:
        self.numbers = Table[int, int]()
        self.count = 0

    async def receive(self, msg: LedgerMessage, ctx: ReplicatedContext[LedgerMessage]) -> None:
        match msg:
            case Message():
                self._store(msg.number)
            case Enqueue():
                ctx.enqueue(Work(msg.number))
            case Done():
                self._store(msg.job.number)
            case ReadNumbers():
                ctx.reply(list(self.numbers.values()), to=msg)

    def _store(self, number: int) -> None:
        self.numbers[self.count] = number
        self.count += 1


class Receiver(Actor[Message]):
    """Records the messages that it handles. The singleton is a plain instance of this class."""

    def __init__(self, application: Application) -> None:
        self._application = application

    async def receive(self, msg: Message, ctx: Context[Message]) -> None:
        application = self._application
        history = application.history
        await self._spend_time(msg)
        history.record_handled(msg.number)
        call = history.calls[msg.number]
        if call.traffic.verb == "echo":
            await application.call(REMOTE_SEND, call.sender)
        elif call.traffic.verb == "ask":
            call.replied_at = history.now
            ctx.reply(msg.payload * REPLY_FACTOR)

    async def _spend_time(self, msg: Message) -> None:
        handlers = self._application.plan.handlers
        if handlers == "compute":
            loop = asyncio.get_running_loop()
            assert isinstance(loop, SimulatedLoop)
            loop.work(HANDLER_SECONDS + len(msg.payload) / HANDLER_BYTES_PER_SECOND)
        elif handlers == "sleep":
            await asyncio.sleep(HANDLER_SECONDS)


class DistributedReceiver(Receiver):
    def __init__(self, key: str, lease: Lease, *, application: Application) -> None:
        super().__init__(application)

    async def receive(self, msg: Message, ctx: Context[Message]) -> None:
        await super().receive(msg, ctx)
        if msg.payload == HANG:
            self._application.history.hung_hosts.append(self._application.name)
            await asyncio.Event().wait()


class NamedReceiver(Receiver):
    """The ordinary actor on each node. It also sends messages from `on_stop`."""

    async def on_stop(self) -> None:
        application = self._application
        sends = [traffic for traffic in application.possible_traffic if traffic.verb == "send"]
        for traffic in sends:
            for _ in range(SENDS_FROM_ON_STOP):
                await application.call(traffic, application.draw_peer(), is_from_on_stop=True)


class Application:
    """The application in one node or client, from its start to its stop."""

    def __init__(
        self, name: str, endpoint: DistributedActorSystem | Client, plan: Plan, history: History, random: Random
    ) -> None:
        self.name = name
        self.endpoint = endpoint
        self.plan = plan
        self.history = history
        self.possible_traffic = [traffic for traffic in plan.traffic if traffic.is_possible_from(name)]
        self.applied_commands: list[Message] = []
        self._random = random
        self._local_receiver: ActorRef[Message] | None = None
        self._singleton: ActorRef[Message] | None = None

    async def set_up(self) -> None:
        """Register the actors and workers that the plan gives to this process."""
        if self.name in self.plan.workers:
            self.endpoint.worker(Work, self._work, concurrency=20)
        if isinstance(self.endpoint, Client):
            return
        system = self.endpoint

        class PlannedReceiver(NamedReceiver):
            mailbox = self.plan.mailbox  # only a class can choose an overflow policy

        self._local_receiver = await system.spawn(PlannedReceiver, self, name="named")
        if self.name in MEMBERS:
            system.replicate("ledger", Ledger)
            self._singleton = system.singleton("singleton", lambda lease: Receiver(self))
            system.set_apply_callback(self.applied_commands.append)
        if self.name in self.plan.hosts:

            class PlannedRoom(DistributedReceiver):
                mailbox = self.plan.mailbox if self.plan.mailbox.when_full == "wait" else None

            system.distribute("room", partial(PlannedRoom, application=self))

    async def _work(self, job: Work, ctx: JobContext) -> None:
        await asyncio.sleep(self._random.choice(JOB_SECONDS))
        self.history.finished_jobs[FinishedJob(job.number, ctx.id, ctx.actor)] += 1

    def draw_peer(self) -> str:
        return self._random.choice([node for node in NODES if node != self.name])

    async def call(
        self,
        traffic: Traffic,
        peer: str,
        *,
        stream: object | None = None,
        payload: bytes | None = None,
        is_from_on_stop: bool = False,
    ) -> None:
        """Make a call, and record its outcome. `peer` selects the remote node or the distributed actor."""
        calls = self.history.calls
        receiver = self._ref(traffic, peer).node_id if traffic.is_for_ordinary_actor else None
        call = Call(len(calls), traffic, self.name, receiver, stream, is_from_on_stop, self.history.now)
        calls.append(call)
        if traffic.is_durable:
            payload = b""  # large entries would only make the run slower
        elif payload is None:
            payload = bytes(self._random.choice(self.plan.payload_bytes))
        try:
            await self._perform(call, peer, Message(call.number, payload))
        except Exception as error:
            call.error = error
        call.returned_at = self.history.now

    async def _perform(self, call: Call, peer: str, message: Message) -> None:
        traffic = call.traffic
        if traffic.target == "log":
            assert isinstance(self.endpoint, DistributedActorSystem)
            call.was_rejected_by_log = not await self.endpoint.append_command(message)
        elif traffic.target == "job":
            await self.endpoint.ref("ledger", Ledger).ask(Enqueue(call.number))
        elif traffic.verb == "watch":
            await self._ref(traffic, peer).terminated()
        elif traffic.verb == "ask":
            await self._ref(traffic, peer).ask(message)
        else:
            await self._ref(traffic, peer).send(message)

    def _ref(self, traffic: Traffic, peer: str) -> ActorRef[Message]:
        match traffic.target:
            case "local":
                assert self._local_receiver is not None
                return self._local_receiver
            case "singleton":
                assert self._singleton is not None
                return self._singleton
            case "remote":
                assert isinstance(self.endpoint, DistributedActorSystem)
                return self.endpoint.ref("named", NamedReceiver, node=peer)
            case "distributed":
                return self.endpoint.ref(f"room/{peer}", DistributedReceiver)
            case _:
                return self.endpoint.ref("ledger", Ledger)
