"""An error's `effect` agrees with what the actor actually did (ACTOR-75)."""

import asyncio
import copy
from collections import Counter
from random import Random
from typing import Any

import pytest

from casty import (
    Actor,
    ActorRef,
    ActorStoppedError,
    ActorSystem,
    CastyError,
    Context,
    DistributedActorSystem,
    Mailbox,
    NotExecutedError,
    NotSentError,
    Resume,
    SystemStoppedError,
    testing,
)
from casty.testing import Cluster
from tests.raft_host.harness import Lines, Notes, with_notes
from tests.support import seeds


class Worker(Actor[int]):
    """An actor that records each number it receives, raises for multiples of 7, and replies badly to
    multiples of 5.
    """

    mailbox = Mailbox(3, when_full="refuse")

    def __init__(self, begun: list[int]) -> None:
        self.begun = begun

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        self.begun.append(msg)
        await asyncio.sleep(0.3)
        if msg % 7 == 0:
            raise ValueError(msg)
        ctx.reply(object() if msg % 5 == 0 else msg)


async def disturb(cluster: Cluster, random: Random) -> None:
    for _ in range(4):
        await asyncio.sleep(random.uniform(1, 4))
        name = random.choice(("n1", await cluster.leader()))
        match random.choice(("kill", "restart", "partition")):
            case "kill":
                await cluster.kill(name)
                await asyncio.sleep(2)
                await cluster.restart(name)
            case "restart":
                await cluster.restart(name)
            case _:
                cluster.partition(["n1"], ["n2"], ["n3"])
                await asyncio.sleep(8)
                cluster.heal()


@pytest.mark.slow
@seeds(2)
@pytest.mark.usefixtures("failing_actors")
def test_error_effect_is_truthful_under_random_faults(seed: int) -> None:
    """Under random faults, each error's `effect` matches how often the actor handled the message.

    The asks go to an ordinary actor, and to a replicated actor through a node, a client and a member's proxy.
    """
    random = Random(seed)
    begun: list[int] = []
    errors: dict[int, CastyError] = {}

    async def setup(node: DistributedActorSystem) -> None:
        with_notes(node)
        await node.spawn(Worker, name="worker", supervision=Resume(), begun=begun)

    async def ask(ref: ActorRef[Any], number: int) -> None:
        try:
            await ref.ask(number, timeout=random.choice((0.002, 0.5, 60)))
        except CastyError as error:
            errors[number] = error

    async def main() -> list[int]:
        cluster = Cluster()
        system = await cluster.start(3, setup)
        async with cluster.connect() as client, asyncio.TaskGroup() as tasks:
            refs = [system.ref(name, node="n1") for name in ("worker", "notes")]
            refs += [system.ref("notes"), client.ref("notes")]
            faults = tasks.create_task(disturb(cluster, random))
            number = 0
            while not faults.done():
                number += 1
                tasks.create_task(ask(random.choice(refs), number))
                await asyncio.sleep(0.05)
        await asyncio.sleep(60)
        return await system.ref("notes", Notes).ask(Lines())

    handled = Counter(testing.run(main, seed=seed) + begun)
    for number, error in errors.items():
        assert handled[number] in {"no": {0}, "maybe": {0, 1}, "yes": {1}}[error.effect], error
        assert error.effect == "no" or not isinstance(error, NotExecutedError), error
        assert error.effect == "maybe" or not isinstance(error, TimeoutError), error
    assert {error.effect for error in errors.values()} == {"no", "maybe", "yes"}


async def test_a_queued_message_of_a_stopped_actor_has_no_effect(virtual_time: None) -> None:
    begun: list[int] = []
    async with ActorSystem() as system:
        worker = await system.spawn(Worker, begun)
        asks = [asyncio.create_task(worker.ask(number)) for number in (1, 2)]
        await asyncio.sleep(0.1)
        await system.stop(worker, timeout=0)
        errors = await asyncio.gather(*asks, worker.ask(3), return_exceptions=True)
    effects = [error.effect for error in errors if isinstance(error, ActorStoppedError)]
    assert (begun, effects) == ([1], ["maybe", "no", "no"])


async def test_ask_in_flight_at_shutdown_may_have_taken_effect(cluster: Cluster) -> None:
    """An in-flight ask fails with the effect "maybe", whereas an ask to an unconnected node is never sent."""
    begun: list[int] = []
    system = await cluster.start(1, lambda node: node.spawn(Worker, name="worker", begun=begun))
    with pytest.raises(NotSentError):
        await system.ref("worker", node="n9").ask(2)
    asking = asyncio.create_task(system.ref("worker", node="n1").ask(1))
    await asyncio.sleep(0.1)
    await system.shutdown()
    with pytest.raises(SystemStoppedError) as raised:
        await asking
    assert (begun, raised.value.effect, copy.copy(raised.value).effect) == ([1], "maybe", "maybe")


@pytest.mark.extended
async def test_proxied_ask_raises_not_sent_error_if_there_is_no_leader(cluster: Cluster) -> None:
    """REPLICA-13."""
    system = await cluster.start(3, with_notes)
    for name in ("n2", "n3"):
        await cluster.kill(name)
    await asyncio.sleep(10)
    with pytest.raises(NotSentError, match="no leader accepted the message"):
        await system.ref("notes", node="n1").ask(1, timeout=None)
