"""Test steps that check which servers the node under test needs to win an election, or to commit an entry."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from typing import Final

from conformance.harness.connection import Received
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.harness.timeout import input_timeout
from conformance.outcome import ExpectationFailed, blaming

ALL_ENTRIES: Final = 2**32
"""The value of `Peer.stored` that makes a scripted peer acknowledge every entry."""
_POLL_SECONDS: Final = 0.005
_HEARTBEATS: Final = 4
"""The number of requests to one peer after which a leader must have shown a commit."""


async def _handle_requests(
    scripted: ScriptedCluster, expected: str, handle: Callable[[Peer, Received], bool], *, rounds: int = 1
) -> None:
    """Pass each new request to any peer to `handle`, until that returns true.

    A node with the wrong configuration turns to other peers than a correct one does. Waiting at one peer
    would end in a timeout, and hide what the node did. The time limit is `rounds` times the usual one.
    """
    peers = [*scripted.peers, *scripted.joined]
    handled = {peer: len(peer.requests.all) for peer in peers}
    seconds = rounds * peers[0].timeout
    try:
        async with input_timeout(seconds):
            while True:
                for peer in peers:
                    for request in peer.requests.all[handled[peer] :]:
                        handled[peer] += 1
                        if handle(peer, request):
                            return
                await asyncio.sleep(_POLL_SECONDS)
    except TimeoutError:
        raise ExpectationFailed(expected, f"not within {seconds:.1f} s", seconds=seconds) from None


def _names(peers: Collection[Peer]) -> str:
    return " and ".join(peer.node_id for peer in peers)


async def hold_elections(
    scripted: ScriptedCluster, too_few: Sequence[Collection[Peer]], quorum: Collection[Peer] = ()
) -> None:
    """Let the node campaign once with the votes of each group in `too_few`, and require it to lose.

    If a `quorum` is given, its votes must then elect the node. From then on, all peers respond to heartbeats,
    but acknowledge entries only when the case tells them to. Every pre-vote is granted.
    """
    terms: list[int] = []

    def handle(peer: Peer, request: Received) -> bool:
        term = request.get("term")
        if request.kind == "PRE_VOTE_REQUEST":
            peer.grant(request)
        elif request.kind == "VOTE_REQUEST" and term not in terms:
            terms.append(term)
        if term not in terms:
            return False
        is_last = terms.index(term) >= len(too_few)
        voters = quorum if is_last else too_few[terms.index(term)]
        if request.kind == "VOTE_REQUEST" and peer in voters:
            peer.grant(request)
        if request.kind != "APPEND_ENTRIES_REQ":
            return is_last and not quorum
        if not is_last:
            with blaming("VOTE-6", "MEMBERS-3"):
                expected = f"no leader with only the votes of {_names(voters)}, which are not a quorum"
                raise request.failure(expected, f"n1 leads term {term}", "term")
        scripted.term = term
        return True

    expected = f"n1 to lead with the votes of {_names(quorum)}" if quorum else "n1 to campaign until it wins"
    await _handle_requests(scripted, expected, handle, rounds=2)
    for peer in (*scripted.peers, *scripted.joined):
        peer.acks_heartbeats = bool(quorum)
        peer.requests.skip()


async def expect_no_commit(scripted: ScriptedCluster, peer: Peer, index: int, why: str) -> None:
    """Require that the leader has announced no commit of entry `index` after a few more requests to `peer`.

    `why` is the reason that the failure message gives.
    """
    beats: list[Received] = []

    def check(request: Received) -> None:
        if request.kind == "APPEND_ENTRIES_REQ" and request["leader_commit"] >= index:
            with blaming("COMMIT-1", "MEMBERS-3"):
                got = str(request["leader_commit"])
                raise request.failure(f"leader_commit below {index}, {why}", got, "leader_commit")

    def handle(receiver: Peer, request: Received) -> bool:
        check(request)
        if receiver is peer and request.kind == "APPEND_ENTRIES_REQ":
            beats.append(request)
        return len(beats) >= _HEARTBEATS

    # A leader that commits its own removal announces that only once, which may have happened already.
    for each in (*scripted.peers, *scripted.joined):
        for request in each.requests.all:
            check(request)
    await _handle_requests(scripted, f"heartbeats of the leader n1 to {peer.node_id} (LEADER-1)", handle)


async def expect_uncommitted(scripted: ScriptedCluster, peer: Peer, index: int, why: str) -> None:
    """Like `expect_no_commit`, but also require that no request to `peer` carries an entry after index 3.

    In the cases that change members, that would be the next step of the change (MEMBERS-7).
    """
    await expect_no_commit(scripted, peer, index, why)
    for request in peer.requests.all:
        if request.kind == "APPEND_ENTRIES_REQ" and request["prev_log_index"] + len(request["entries"]) > 3:
            raise request.failure(
                f"no entry 4 before entry {index} is committed (MEMBERS-7)", "a request with entry 4", "entries"
            )


async def wait_for_leader_commit(peer: Peer, index: int) -> None:
    """Wait until the leader sends `peer` an AppendEntries request with a commit index of at least `index`."""
    await peer.requests.receive(
        "APPEND_ENTRIES_REQ",
        where=lambda received: received["leader_commit"] >= index,
        that=f"has a leader_commit of {index} or more",
    )
