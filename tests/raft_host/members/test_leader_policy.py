"""Leader selection when members differ in application version or disk condition."""

import asyncio
from collections import Counter
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest

from casty import ActorFailedError, DistributedActorSystem, ReplicatedActor, ReplicatedContext
from casty.testing import Cluster
from tests.raft_host.inside import raft_host_of

pytestmark = pytest.mark.extended


@dataclass(frozen=True)
class Removed:
    pass


@dataclass(frozen=True)
class Added:
    pass


class Old(ReplicatedActor[bytes | Removed]):
    def __init__(self) -> None:
        self.data = b""

    async def receive(self, msg: object, ctx: ReplicatedContext[Any]) -> None:
        self.data += msg if isinstance(msg, bytes) else b""
        ctx.reply("old")


class New(ReplicatedActor[bytes | Added]):
    __init__ = Old.__init__

    async def receive(self, msg: object, ctx: ReplicatedContext[Any]) -> None:
        ctx.reply("new")


async def mixed(cluster: Cluster, new: set[str], leader: str) -> DistributedActorSystem:
    """Start three members, with the new version on those in `new`, and make `leader` the leader."""
    system = await cluster.start(3, lambda node: node.replicate("it", New if node.node_id in new else Old))
    await system.transfer_leadership(leader)
    return system


async def answer(system: DistributedActorSystem, message: object) -> str:
    """Ask the actor, and return the name of the version that handled the message, or "failed"."""
    try:
        reply: str = await system.ref("it", ReplicatedActor[Any]).ask(message)
    except ActorFailedError:
        return "failed"
    return reply


def term(cluster: Cluster) -> int:
    return max(raft.term for node in cluster.systems.values() if (raft := raft_host_of(node).raft))


async def test_message_moves_leadership_to_a_version_that_can_run_it(cluster: Cluster) -> None:
    """[ACTOR-62], REPLICA-10: Messages keep their order, and an unreachable voter is never chosen."""
    system = await mixed(cluster, {"n3"}, "n1")
    await cluster.kill("n3")
    await asyncio.sleep(2)
    with pytest.raises(ActorFailedError, match="UnhandledMessage: Old accepts bytes or Removed, not Added"):
        await system.ref("it", New).ask(Added())
    await cluster.restart("n3")
    await asyncio.sleep(0.05)  # for the leader to hear that n3 is ready
    assert await asyncio.gather(*(answer(system, each) for each in (b"", Added(), b""))) == [
        "old",
        "new",
        "new",
    ]


async def test_an_obsolete_message_fails_while_newer_ones_are_sent(cluster: Cluster) -> None:
    """[ACTOR-62], REQUEST-11: The obsolete message runs again a minute after the last newer one."""
    system = await mixed(cluster, {"n1", "n2"}, "n1")
    assert [await answer(system, each) for each in (Added(), Removed(), Added())] == ["new", "failed", "new"]
    await asyncio.sleep(61)
    assert await answer(system, Removed()) == "old"


@pytest.mark.parametrize(("share_of_added", "winner"), [(0.1, "old"), (0.9, "new"), (0.5, None)])
async def test_most_capable_application_version_leads(
    cluster: Cluster, share_of_added: float, winner: str
) -> None:
    """[ACTOR-62], REQUEST-11: If two versions are equally capable, leadership moves only rarely."""
    system = await mixed(cluster, {"n1", "n2"}, "n3" if winner == "new" else "n1")
    first_term, random, answers = term(cluster), Random(1), Counter[str]()
    for _ in range(300):
        answers[await answer(system, Added() if random.random() < share_of_added else Removed())] += 1
        await asyncio.sleep(0.1)
    assert term(cluster) - first_term <= (3 if winner else 12)
    assert not winner or answers[winner] > 240, answers


async def test_leadership_is_not_transferred_again_immediately(cluster: Cluster) -> None:
    """REQUEST-11: The delay between transfers doubles each time."""
    system = await mixed(cluster, {"n3"}, "n1")
    for pause in (2, 4, 8):
        assert await answer(system, Added()) == "new"
        await system.transfer_leadership("n1")
        await asyncio.sleep(pause - 1)
        assert await answer(system, Added()) == "failed"
        await asyncio.sleep(1)


async def test_leadership_is_not_transferred_to_a_full_disk_for_the_sake_of_a_message(cluster: Cluster) -> None:
    """[ACTOR-62], REQUEST-11: A member with a full disk would give leadership straight back.

    It is also a manual transfer's last choice.
    """
    system = await mixed(cluster, {"n3"}, "n1")
    await answer(system, bytes(470_000))
    cluster.resize_disk("n3", 1_000_000)
    await asyncio.sleep(5)
    first_term = term(cluster)
    assert (await answer(system, Added()), term(cluster)) == ("failed", first_term)
    await system.transfer_leadership()
    assert await cluster.leader() == "n2"


async def test_stopping_leader_chooses_the_most_capable_application_version(cluster: Cluster) -> None:
    """REQUEST-11, TRANSFER-3."""
    system = await mixed(cluster, {"n1", "n3"}, "n1")
    await answer(system, Added())
    await cluster.run_on("n1", lambda node: node.shutdown())
    assert await cluster.leader() == "n3"
