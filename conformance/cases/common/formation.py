"""Steps for the cases about formation, shared by several groups."""

from __future__ import annotations

from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.outcome import ExpectationFailed
from conformance.wire.message import Server


async def ask(
    scripted: ScriptedCluster,
    peer: Peer,
    *,
    pre: bool,
    formation: bool = True,
    members: tuple[Server, ...] | None = None,
    term: int = 1,
) -> bool:
    """Asks for a vote in `term`, or for a pre-vote before it, with an empty log; returns whether it was
    granted."""
    wanted = scripted.members if members is None else members
    request = peer.request_vote(term - pre, (0, 0), wanted, formation=formation, pre=pre)
    granted: bool = (await peer.ask(request))["vote_granted"]
    return granted


async def vote_in_formation(scripted: ScriptedCluster) -> None:
    """n2 gets the pre-vote and the vote of the node for the list of all members."""
    n2 = scripted.peers[0]
    if not (await ask(scripted, n2, pre=True) and await ask(scripted, n2, pre=False)):
        raise ExpectationFailed("a pre-vote and a vote for the list that n1 found", "a denial")
