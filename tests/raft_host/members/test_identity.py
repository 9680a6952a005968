"""Which leader a non-member node follows, although it takes no part in Raft."""

import asyncio

from casty.base import _protocol as p
from tests.cluster.harness import client
from tests.support.peers import Listener, Peer

CLUSTER_ID = bytes(range(16))


async def report(member: Peer, leader: str | None) -> None:
    """Send a peer list that names `leader`, and wait until the node has handled it."""
    named = {} if leader is None else {"leader": leader}
    member.say(p.PEER_LIST, member.node_id, {"peers": [], "cluster_id": CLUSTER_ID, **named})
    await asyncio.sleep(0.1)


async def test_a_non_member_follows_the_member_that_last_said_that_it_leads() -> None:
    """PEER-15: What one member says about another may be stale, and so may a repeated claim."""
    async with Listener() as one, Listener() as two, client(one.address, two.address) as node:
        n1 = await one.greeted("n1", member=True, cluster_id=CLUSTER_ID)
        n2 = await two.greeted("n2", member=True, cluster_id=CLUSTER_ID)
        steps = [
            (n2, "n1", None),  # hearsay
            (n1, "n1", "n1"),
            (n2, "n2", "n2"),
            (n1, "n1", "n2"),  # the deposed leader repeats its list
            (n2, None, "n1"),  # only n1 still says that it leads
            (n1, "n2", None),
            (n2, "n2", "n2"),
        ]
        for member, named, followed in steps:
            await report(member, named)
            assert node.leader_id == followed, f"after {member.node_id} named {named}"
        n2.close()
        await asyncio.sleep(0.1)
        assert node.leader_id is None
