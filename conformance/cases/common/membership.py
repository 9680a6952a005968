"""Test steps that check which servers the node under test needs to win an election, or to commit an entry."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final

from conformance.cases.common.steps import CANDIDACIES_MAX
from conformance.harness.connection import Received
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import CAMPAIGN_REQUESTS, ScriptedCluster
from conformance.harness.timeout import input_timeout
from conformance.outcome import ExpectationFailed, Inconclusive, blaming

ALL_ENTRIES: Final = 2**32
"""The value of `Peer.stored` that makes a scripted peer acknowledge every entry."""
_POLL_SECONDS: Final = 0.005
_HEARTBEATS: Final = 4
"""The number of requests to one peer after which a leader must have shown a commit."""


class _NewRequests:
    """The requests that reach any peer from now on.

    A node with the wrong configuration turns to other peers than a correct one does. Waiting at one peer
    would end in a timeout, and hide what the node did.
    """

    def __init__(self, scripted: ScriptedCluster) -> None:
        self._handled = {peer: len(peer.requests.all) for peer in (*scripted.peers, *scripted.joined)}
        self._timeout = scripted.peers[0].timeout

    async def handle(
        self, expected: str, handle: Callable[[Peer, Received], Awaitable[bool]], *, rounds: int = 1
    ) -> None:
        """Pass each request to `handle`, until that returns true, within `rounds` times the usual limit."""
        seconds = rounds * self._timeout
        try:
            async with input_timeout(seconds):
                while True:
                    for peer in self._handled:
                        for request in peer.requests.all[self._handled[peer] :]:
                            self._handled[peer] += 1
                            if await handle(peer, request):
                                return
                    await asyncio.sleep(_POLL_SECONDS)
        except TimeoutError:
            raise ExpectationFailed(expected, f"not within {seconds:.1f} s", seconds=seconds) from None


def _names(peers: Collection[Peer]) -> str:
    return " and ".join(peer.node_id for peer in peers)


def _is_asked(peer: Peer, term: int) -> bool:
    return any(each.kind == "VOTE_REQUEST" and each["term"] == term for each in peer.requests.all)


async def _is_read_in_time(peer: Peer, request: Received) -> bool:
    """Return whether the node reads the answer to the vote `request` before it begins another round."""
    await request.connection.ping()
    last = [each for each in peer.requests.all if each.kind in CAMPAIGN_REQUESTS][-1]
    return (last.kind, last["term"]) == (request.kind, request["term"])


async def hold_elections(
    scripted: ScriptedCluster, too_few: Sequence[Collection[Peer]], quorum: Collection[Peer] = ()
) -> None:
    """Let the node campaign with the votes of each group in `too_few`, and require it to lose.

    Votes that arrive after the election has timed out prove nothing, so that group then votes again.

    If a `quorum` is given, its votes must then elect the node. From then on, all peers respond to heartbeats,
    but acknowledge entries only when the case tells them to. Every pre-vote is granted.

    Raises:
        Inconclusive: Too many elections timed out before the node received the votes.
    """
    groups = [*too_few, quorum]
    turns: dict[int, int] = {}  # for each term, the position of the group that votes in it
    in_time: set[tuple[Peer, int]] = set()
    is_over = False

    def begin(term: int) -> bool:
        """Choose the group that votes in `term`, and return whether it repeats a wrong group's turn."""
        if not turns:
            turns[term] = 0
            return False
        previous, turn = max(turns.items())
        is_wrong = turn < len(too_few)
        is_late = any(_is_asked(peer, previous) and (peer, previous) not in in_time for peer in groups[turn])
        turns[term] = turn + 1 if is_wrong and not is_late else turn
        return is_wrong and is_late

    async def handle(peer: Peer, request: Received) -> bool:
        nonlocal is_over
        term = request.get("term")
        if request.kind == "PRE_VOTE_REQUEST":
            peer.grant(request)
            return False
        is_repeat = request.kind == "VOTE_REQUEST" and term > max(turns, default=0) and begin(term)
        if term not in turns:
            return False
        is_last = turns[term] == len(too_few)
        voters = groups[turns[term]]
        if request.kind == "VOTE_REQUEST" and peer in voters:
            peer.grant(request)
            if not is_last and await _is_read_in_time(peer, request):
                in_time.add((peer, term))
        if request.kind != "APPEND_ENTRIES_REQ":
            is_over = is_last and not quorum
            return is_over or is_repeat
        if not is_last:
            with blaming("VOTE-6", "MEMBERS-3"):
                expected = f"no leader with only the votes of {_names(voters)}, which are not a quorum"
                raise request.failure(expected, f"n1 leads term {term}", "term")
        scripted.term = term
        is_over = True
        return True

    expected = f"n1 to lead with the votes of {_names(quorum)}" if quorum else "n1 to campaign until it wins"
    requests = _NewRequests(scripted)
    for _ in range(CANDIDACIES_MAX):  # Each repeat gets a new time limit.
        await requests.handle(expected, handle, rounds=2)
        if is_over:
            break
    else:
        raise Inconclusive(f"{CANDIDACIES_MAX} elections ended before the node received the votes")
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

    async def handle(receiver: Peer, request: Received) -> bool:
        check(request)
        if receiver is peer and request.kind == "APPEND_ENTRIES_REQ":
            beats.append(request)
        return len(beats) >= _HEARTBEATS

    # A leader that commits its own removal announces that only once, which may have happened already.
    for each in (*scripted.peers, *scripted.joined):
        for request in each.requests.all:
            check(request)
    await _NewRequests(scripted).handle(f"heartbeats of the leader n1 to {peer.node_id} (LEADER-1)", handle)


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
