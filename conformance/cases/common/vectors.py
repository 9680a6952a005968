"""Steps for the cases about vectors, shared by several groups."""

from __future__ import annotations

from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster, entries
from conformance.harness.vectors import Vector
from conformance.outcome import ExpectationFailed


async def vector_cluster(env: CaseEnv, *, term: int = 1) -> tuple[ScriptedCluster, Peer]:
    """The node n3 as a member with n1 and n2, in that term and with the cluster id of the vectors; and the peer
    n1."""
    scripted = await env.scripted(launch=env.launch("n3"))
    n1, n2 = scripted.peers
    scripted.cluster_id = b"\xc1" * 16
    await scripted.follow(n2, entries(1), term=term)
    return scripted, n1


def with_vector(vector: Vector, failure: ExpectationFailed) -> ExpectationFailed:
    """The failure, with the id and the rules of its vector."""
    expected = f"vector {vector.id} ({', '.join(vector.rules)}): {failure.expected}"
    return ExpectationFailed(
        expected,
        failure.got,
        frame=failure.frame,
        start=failure.start,
        end=failure.end,
        seconds=failure.seconds,
    )


async def expect_untouched(scripted: ScriptedCluster) -> None:
    """The node still follows n2 in term 1, its log ends at (2, 1), and it has not voted in term 2."""
    n1, n2 = scripted.peers
    request = n1.request_vote(0, (0, 0), scripted.members)
    (await n1.ask(request)).expect(term=1, vote_granted=False)
    for kind in ("APPEND_ENTRIES_RES", "PRE_VOTE_RESPONSE", "INSTALL_SNAPSHOT_RES"):
        n1.raft.inbox.expect_none(kind)
    (await n2.ask(n2.append(1, (2, 1)))).expect(success=True, match_index=2)
    (await n2.ask(n2.append(1, (3, 1)))).expect(success=False)
    (await n2.ask(n2.request_vote(2, (2, 1), scripted.members))).expect(vote_granted=True, term=2)
