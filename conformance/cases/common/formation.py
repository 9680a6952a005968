"""Test steps that ask the node under test for its vote in the first election of a new cluster."""

from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.outcome import ExpectationFailed
from conformance.wire.message import Server


async def request_formation_vote(
    scripted: ScriptedCluster,
    peer: Peer,
    *,
    pre: bool,
    formation: bool = True,
    members: tuple[Server, ...] | None = None,
    term: int = 1,
) -> bool:
    """Ask the node under test to vote for `peer`, whose log is empty, in `term`. Return whether it does.

    With `pre`, request the pre-vote that precedes that term. `formation` marks the request as part of a new
    cluster's first election, and `members` lists the initial voters, by default the cluster's members.
    """
    wanted = scripted.members if members is None else members
    request = peer.request_vote(term - pre, (0, 0), wanted, formation=formation, pre=pre)
    granted: bool = (await peer.ask(request))["vote_granted"]
    return granted


async def vote_in_formation(scripted: ScriptedCluster) -> None:
    """Require the node under test to grant the peer n2 a pre-vote and a vote in a new cluster's first election.

    With that vote, the node adopts the list of initial voters for good.
    """
    n2 = scripted.peers[0]
    if not (
        await request_formation_vote(scripted, n2, pre=True)
        and await request_formation_vote(scripted, n2, pre=False)
    ):
        raise ExpectationFailed("a pre-vote and a vote for the member list that n1 discovered", "a denial")
