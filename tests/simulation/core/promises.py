"""Check that the state behind each message is durable when it is sent (spec PERSIST-1 to PERSIST-3)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from casty.raft.events import Outgoing
from casty.raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    Refusal,
    Response,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from casty.raft.types import HardState, ServerId
from tests.simulation.core.log_hash_chain import Remembered
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.process import Process

type Question = VoteRequest | PreVoteRequest | AppendEntriesRequest | InstallSnapshotRequest
"""The Raft requests that expect a response."""

HARMLESS = ("NOT_A_MEMBER",)
"""The error codes that correct servers can provoke. A non-member cannot know that it is not a member."""


class Promises:
    """A checker for every outgoing message, which also records all the votes cast in the run."""

    def __init__(self) -> None:
        self.votes: dict[tuple[ServerId, int], ServerId] = {}
        """The candidate that received each vote, keyed by voter and term."""

    def leave(self, process: Process, memory: Remembered, outgoing: Outgoing) -> None:
        """Check that a server's durable state justifies a message that it is about to send."""
        message = outgoing.message
        match message:
            case Refusal():
                if not (
                    message.code in HARMLESS
                    or _is_locked_out(process, memory, message.code)
                    or _leads_another_cluster(process, outgoing.to, message.code)
                ):
                    raise Violation("no refusals among honest servers", f"to {outgoing.to}: {message}")
                return
            case TimeoutNow():
                process.invitations += 1
                _require_whole_log(process, outgoing.to, message)
            case PreVoteRequest() | VoteRequest() | AppendEntriesRequest() | InstallSnapshotRequest():
                self._ask(process, memory, outgoing.to, message)
            case _:
                self._answer(process, memory, outgoing, message)
        self._require_durable_term(memory, message)

    def require_terms_rise(self, process: Process, messages: Iterable[Outgoing]) -> None:
        """Check that no message has a lower term than one in an earlier batch of this process (TERM-1,
        PERSIST-1).
        """
        before = highest = process.said_term
        for outgoing in messages:
            message = outgoing.message
            if isinstance(message, Refusal) or message.term == before:
                continue
            if message.term < before:
                text = f"{process.server}: {before}, then {message.term}"
                raise Violation("said terms never fall", text)
            highest = max(highest, message.term)
        process.said_term = highest

    def require_unanimity(self, process: Process, hard: HardState) -> None:
        """Check that a FRESH candidate locks a member list only after a unanimous pre-vote (FORM-3)."""
        if process.status.membership_state != "fresh" or hard.voted_for != process.server:
            return
        others = set(hard.lock or ()) - {process.server}
        if not any(others <= granted for granted in (set[ServerId](), *process.pre_granted.values())):
            text = f"{process.server} locks {len(others) + 1} servers by {process.pre_granted}"
            raise Violation("locks need a unanimous pre-vote", text)

    def _require_durable_term(self, memory: Remembered, message: Message) -> None:
        durable = memory.hard_state.term
        if message.term > durable:
            raise Violation("term durable before it leaves", f"{message}, while the disk says {durable}")

    # ---------------------------------------------------------------------------------------------- requests

    def _ask(self, process: Process, memory: Remembered, to: ServerId, request: Question) -> None:
        if process.asked.setdefault((to, request.seq), request) is not request:
            raise Violation("seq used once", f"{request} repeats {process.asked[to, request.seq]}")
        process.asked_at[to, request.seq] = process.world.schedule.now
        match request:
            case VoteRequest():
                hard = memory.hard_state
                if hard.term == request.term and hard.voted_for != process.server:
                    raise Violation("own vote durable", f"{request}, while the disk voted for {hard.voted_for}")
                if request.formation and hard.lock != request.members:
                    raise Violation("lock durable", f"{request}, while the disk is locked to {hard.lock}")
                self._vote(process.server, request.term, process.server)
            case AppendEntriesRequest() | InstallSnapshotRequest():
                leader = process.model.leaders.get(request.term) if process.model is not None else None
                if leader != (process.server, process.boot):
                    raise Violation(
                        "only leaders replicate", f"{request}, but term {request.term}'s is {leader}"
                    )
            case PreVoteRequest():
                self._require_discovered(process, request)

    def _require_discovered(self, process: Process, request: PreVoteRequest) -> None:
        """Check that a FRESH server campaigns only for a member list that it has discovered (FORM-4)."""
        is_fresh = request.formation and process.status.membership_state == "fresh"
        if is_fresh and frozenset(request.members) not in process.discovered:
            raise Violation("fresh servers know their list", f"{process.server} asks {request}")

    def _vote(self, voter: ServerId, term: int, candidate: ServerId) -> None:
        first = self.votes.setdefault((voter, term), candidate)
        if first != candidate:
            text = f"{voter} voted for {first} and for {candidate} in term {term}"
            raise Violation("one vote per term", text)

    # --------------------------------------------------------------------------------------------- responses

    def _answer(self, process: Process, memory: Remembered, outgoing: Outgoing, response: Response) -> None:
        request = process.question(outgoing.via, response.seq)
        if request is None or request.term != response.request_term:
            raise Violation("an answer has a question", f"{response} answers {request}")
        match response, request:
            case VoteResponse(vote_granted=True), VoteRequest():
                self._grant(process, memory, outgoing.to, request)
            case PreVoteResponse(vote_granted=True), PreVoteRequest():
                self._require_fit(process, outgoing.to, request)
            case AppendEntriesResponse(success=True), AppendEntriesRequest():
                end = request.prev_log_index + len(request.entries)
                if response.match_index > end:
                    raise Violation("match within the request", f"{response} to a request that ends at {end}")
                self._acknowledge(process, memory, response.match_index, request)
            case InstallSnapshotResponse(installed=True), InstallSnapshotRequest():
                self._acknowledge(process, memory, request.last_included_index, request)
            case _:
                pass

    def _grant(self, process: Process, memory: Remembered, to: ServerId, request: VoteRequest) -> None:
        voter, hard = process.server, memory.hard_state
        self._require_fit(process, to, request)
        if hard.term < request.term or (hard.term == request.term and hard.voted_for != to):
            raise Violation("vote durable before the grant", f"{voter} grants {request}; the disk says {hard}")
        if memory.chain.last == 0 and hard.lock != request.members:
            raise Violation("lock durable", f"{voter} grants {request}; the disk is locked to {hard.lock}")
        self._vote(voter, request.term, to)

    def _require_fit(self, process: Process, to: ServerId, request: VoteRequest | PreVoteRequest) -> None:
        """Check that the voter and the candidate belong to the cluster in the request (FORM-4, FORM-5,
        MEMBERS-4).
        """
        voter = process.server
        if request.formation and not {voter, to} <= set(request.members):
            raise Violation("only listed servers grant", f"{voter} grants {to}'s {request}")
        if not request.formation and process.raft.origin != request.members:
            raise Violation("votes stay in the cluster", f"{voter} grants {to}'s {request}")
        discovered = process.fresh_when_asked.get((to, request))
        if discovered is not None and not (request.formation and frozenset(request.members) in discovered):
            raise Violation("fresh servers know their list", f"{voter} grants {request}, knowing {discovered}")

    def _acknowledge(
        self,
        process: Process,
        memory: Remembered,
        index: int,
        request: AppendEntriesRequest | InstallSnapshotRequest,
    ) -> None:
        """Check that an acknowledged log prefix has been durable and matches the log of the
        request's leader.
        """
        model = process.model
        if index == 0:
            return
        if model is None:
            raise Violation("acknowledged is durable", f"{process.server} has {index} of no cluster")
        claimed = model.leader_link(request.term, index)
        if index <= memory.chain.base and claimed in (None, model.settled[index - 1].link):
            return
        if claimed is None or claimed not in memory.ever:
            text = (
                f"{process.server} acknowledges {index} to the leader of term {request.term}; its disk ends at "
            )
            raise Violation("acknowledged is durable", f"{text}{memory.chain.last}")


def _require_whole_log(process: Process, to: ServerId, message: TimeoutNow) -> None:
    """Check that a leadership transfer starts only when the log is committed and durable on the target.

    Otherwise, the outcome of the leader's last commands would be unknown (TRANSFER-1). If a stale copy has
    replaced the target's disk, the original disk counts too, because the leader cannot know about that.
    """
    checker, last, commit = process.world.checker, process.chain.last, process.status.commit_index
    if commit < last:
        text = f"{process.server} asks {to} to lead, and has committed {commit} of {last} entries"
        raise Violation("a hand-over waits for the commit", text)
    chains = [disks[to].chain for disks in (checker.remembered, checker.forgotten) if to in disks]
    links = [chain.link_at(last) for chain in chains]
    if process.model is not None and any(last < chain.base for chain in chains):
        links.append(process.model.settled[last - 1].link)  # later leaders have let it compact its log
    if process.led != message.term or process.chain.link_at(last) not in links:
        text = f"{process.server} asks {to}, which has {chains[0].last} of {last} entries"
        raise Violation("the next leader has the whole log", text)


def _is_locked_out(process: Process, memory: Remembered, code: str) -> bool:
    """Return whether a BAD_FORMATION error is justified because the server locked a list that never formed.

    This happens when a node id runs twice: the cluster forms with the other process, and the leader's messages
    for that node id reach this one (FORM-8).
    """
    lock = memory.hard_state.lock
    return code == "BAD_FORMATION" and lock is not None and process.server in lock and process.model is None


def _leads_another_cluster(process: Process, claimant: ServerId, code: str) -> bool:
    """Return whether a TWO_LEADERS error is justified because two clusters have leaders in the same term.

    Both leaders can contact one fresh server if both clusters try to add it.
    """
    term, leader = process.status.term, process.raft._state.leader  # the status omits a silent leader
    leaders = [
        model.leaders[term][0] for model in process.world.checker.models.values() if term in model.leaders
    ]
    return code == "TWO_LEADERS" and claimant in leaders and leader in leaders
