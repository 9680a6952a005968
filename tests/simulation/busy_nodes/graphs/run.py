"""Run one seed: start the streams, restart the planned nodes, and account for every send."""

import asyncio
from collections import Counter, defaultdict
from functools import partial
from random import Random
from typing import Final, NamedTuple
from unittest.mock import patch

from casty import Actor, ActorRef, Context, DistributedActorSystem, Mailbox, NotSentError
from casty.actor import System
from casty.network import excess
from casty.sharding import unconfirmed
from casty.testing import Cluster, run
from casty.types import DeadLetter, Lease
from tests.simulation import Outcome
from tests.simulation.busy_nodes.graphs.plan import Plan, draw_plan

SHUTDOWN_SECONDS: Final = 1.0
"""The nodes' `shutdown_timeout`. It is shorter than many backlogs, which must then be handed over."""

STALL_SECONDS: Final = 25.0
"""How long unfinished work may make no progress. A sender gives up on a distributed actor after 30 seconds."""

RUN_SECONDS_MAX: Final = 900

type Message = tuple[int, int, int, bytes]
"""The three fields of a `Hop`, and a payload."""


class Hop(NamedTuple):
    """One send. At step 0, it tells the first actor of a stream to begin."""

    stream: int
    step: int
    """The position of the receiver in the stream's route."""
    number: int


def run_seed(seed: int) -> Outcome:
    """Run one seed in virtual time, and describe each violation of the rules."""

    async def main() -> list[str]:
        return await Scenario(draw_plan(Random(seed))).run()

    # With the real limits, a seed would have to send hundreds of megabytes before any sender waits.
    with (
        patch.object(excess, "PEER_BYTES_MAX", 200_000),
        patch.object(unconfirmed, "BYTES_MAX", 400_000),
        patch.object(unconfirmed, "SENDS_MAX", 20),
    ):
        return Outcome.of(run(main, seed=seed, timeout=RUN_SECONDS_MAX))


class Forwarder(Actor[Message]):
    """Passes each message on to the next actor of its route. Only a distributed instance gets a `key`."""

    def __init__(self, key: str = "", lease: Lease | None = None, *, scenario: Scenario) -> None:
        self._scenario = scenario

    async def receive(self, msg: Message, ctx: Context[Message]) -> None:
        scenario = self._scenario
        hop = Hop(*msg[:3])
        stream = scenario.plan.streams[hop.stream]
        scenario.record_handled(hop)
        await asyncio.sleep(scenario.plan.vertices[stream.route[hop.step]].handler_seconds)
        if hop.step + 1 < len(stream.route):
            for number in [hop.number] if hop.step else range(stream.count):
                await scenario.send(ctx.system, Hop(hop.stream, hop.step + 1, number))


class Scenario:
    """Makes the sends of one run, and records what becomes of them."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self._cluster = Cluster()
        self._problems = Counter[str]()
        self._senders: dict[Hop, System] = {}
        """The system that made each send, in the order in which the sends began."""
        self._waiting: set[Hop] = set()
        """The sends that have neither returned nor raised."""
        self._returned: set[Hop] = set()
        self._handled: dict[Hop, None] = {}
        self._letters: dict[Hop, DeadLetter] = {}
        self._restarted: set[str] = set()
        self._progress_at = 0.0

    async def run(self) -> list[str]:
        """Start the cluster and the streams, restart the planned nodes, and return the violations."""
        cluster = self._cluster
        await cluster.start(1, on_dead_letter=self._on_dead_letter)
        for _ in self.plan.hosts:
            await cluster.add_node(
                self._set_up, on_dead_letter=self._on_dead_letter, shutdown_timeout=SHUTDOWN_SECONDS
            )
        await asyncio.sleep(1)
        cluster.computers.network.quality = self.plan.network
        for stream in range(len(self.plan.streams)):
            await cluster.run_on("n1", partial(self.send, hop=Hop(stream, 0, 0)))
        for restart in self.plan.restarts:
            await asyncio.sleep(restart.delay_seconds)
            self._restarted.add(restart.node)
            await cluster.restart(restart.node)
        await self._wait_until_finished()
        self._check_outcomes()
        self._check_order()
        return [f"{problem} ({count} times)" for problem, count in self._problems.items()]

    async def _set_up(self, system: DistributedActorSystem) -> None:
        class BoundedForwarder(Forwarder):
            mailbox = Mailbox(self.plan.mailbox_size)

        for position, vertex in enumerate(self.plan.vertices):
            if vertex.node == system.node_id:
                await system.spawn(BoundedForwarder, scenario=self, name=f"vertex{position}")
        system.distribute("vertex", partial(BoundedForwarder, scenario=self))

    def _receiver_of(self, hop: Hop) -> int:
        return self.plan.streams[hop.stream].route[hop.step]

    def _ref(self, system: System, position: int) -> ActorRef[Message]:
        node = self.plan.vertices[position].node
        if node is None:
            return system.ref(f"vertex/{position}", Forwarder)
        return system.ref(f"vertex{position}", Forwarder, node=node)

    async def send(self, system: System, hop: Hop) -> None:
        """Make one send from `system`, and record whether it returns."""
        payload = bytes(self.plan.streams[hop.stream].message_bytes)
        self._senders[hop] = system
        self._waiting.add(hop)
        try:
            await self._ref(system, self._receiver_of(hop)).send((*hop, payload))
        except NotSentError as error:
            self._problems[f"a send failed: {error}"] += 1
        else:
            self._returned.add(hop)
        finally:
            self._waiting.remove(hop)
            self._record_progress()

    def record_handled(self, hop: Hop) -> None:
        if hop in self._handled:
            self._problems[f"a message for actor {self._receiver_of(hop)} was handled twice"] += 1
        self._handled[hop] = None
        self._record_progress()

    def _record_progress(self) -> None:
        self._progress_at = asyncio.get_running_loop().time()

    def _on_dead_letter(self, letter: DeadLetter) -> None:
        assert isinstance(letter.message, tuple)
        hop = Hop(*letter.message[:3])
        self._letters[hop] = letter
        node = self.plan.vertices[self._receiver_of(hop)].node
        sender = self._senders[hop].node_id
        # A stopping node reports what it could not send, and an ordinary actor stops with its node.
        # A send that a host has confirmed must survive, even if its sender restarts too.
        is_lost_in_handover = node is None and letter.node_id is not None
        if is_lost_in_handover or self._restarted.isdisjoint({node, sender}):
            self._problems[f"a dead letter for actor {self._receiver_of(hop)}: {letter.reason}"] += 1

    async def _wait_until_finished(self) -> None:
        """Wait until every send has an outcome and the last handlers have returned, or the work has stalled."""
        clock = asyncio.get_running_loop().time
        self._record_progress()
        while (idle_seconds := clock() - self._progress_at) < STALL_SECONDS:
            if idle_seconds > 0.2 and not self._waiting and not self._missing():
                return
            await asyncio.sleep(0.25)

    def _missing(self) -> set[Hop]:
        return self._returned - self._handled.keys() - self._letters.keys()

    def _check_outcomes(self) -> None:
        for hop in self._waiting:
            self._problems[f"a send to actor {self._receiver_of(hop)} has stalled"] += 1
        for hop in self._missing():
            self._problems[f"a send to actor {self._receiver_of(hop)} was neither handled nor reported"] += 1
        for hop, letter in self._letters.items():
            if hop in self._handled and not letter.may_be_handled:
                self._problems[f"a dead letter was handled too: {letter.reason}"] += 1

    def _check_order(self) -> None:
        """Check that each actor has handled the sends of one step, from one run of a node, in their order."""
        places = {hop: place for place, hop in enumerate(self._senders)}
        channels = defaultdict[tuple[int, int, System], list[int]](list)
        for hop in self._handled:
            channels[hop.stream, hop.step, self._senders[hop]].append(places[hop])
        for (stream, step, _), handled in channels.items():
            if handled != sorted(handled):
                self._problems[f"step {step} of stream {stream} was not handled in order"] += 1
