"""Steps that send golden vectors, the recorded frames in `spec/vectors`, to the node under test."""

from collections.abc import Set

from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster, entries
from conformance.harness.vectors import Vector
from conformance.outcome import ExpectationFailed
from conformance.wire.msgpack_reader import read


async def start_vector_cluster(env: CaseEnv, *, term: int = 1) -> tuple[ScriptedCluster, Peer]:
    """Start the node under test with the ids and log that the recorded test frames (golden vectors) assume.

    The node is n3. It has the vectors' cluster id, follows n2 in `term`, and its log ends at index 2.

    Returns:
        The cluster, and the scripted peer n1, which sends the vectors.
    """
    scripted = await env.scripted(launch=env.launch("n3"))
    n1, n2 = scripted.peers
    scripted.cluster_id = b"\xc1" * 16
    await scripted.follow(n2, entries(1), term=term)
    return scripted, n1


def refusal_codes(env: CaseEnv, codes: Set[str]) -> frozenset[str]:
    """Return the error codes with which the node may refuse a value that normally gets one of `codes`.

    Without the capability `extensions`, a node may take any extension code for an unknown one (VALUE-13).
    """
    return frozenset(codes if env.settings.expects("extensions") else {*codes, "BAD_MESSAGE"})


def has_extension_value(data: bytes) -> bool:
    """Return whether there is a msgpack extension value anywhere in the encoded value `data`."""
    nodes = [read(data)]
    while nodes:
        node = nodes.pop()
        if node.kind == "ext":
            return True
        nodes += node.children
    return False


def with_vector(vector: Vector, failure: ExpectationFailed) -> ExpectationFailed:
    """Return a copy of `failure` whose message names the golden vector and the rules that it tests."""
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
    """Require that the frames sent since `start_vector_cluster` have not changed the node's Raft state.

    It must still follow n2 in term 1, have a log that ends at index 2, and be free to vote in term 2. To test
    the last, this makes it vote for n2 in that term.
    """
    n1, n2 = scripted.peers
    request = n1.request_vote(0, (0, 0), scripted.members)
    (await n1.ask(request)).expect(term=1, vote_granted=False)
    for kind in ("APPEND_ENTRIES_RES", "PRE_VOTE_RESPONSE", "INSTALL_SNAPSHOT_RES"):
        n1.raft.inbox.expect_none(kind)
    (await n2.ask(n2.append(1, (2, 1)))).expect(success=True, match_index=2)
    (await n2.ask(n2.append(1, (3, 1)))).expect(success=False)
    (await n2.ask(n2.request_vote(2, (2, 1), scripted.members))).expect(vote_granted=True, term=2)
