"""Check that the state behind each message is durable when it is sent (spec PERSIST-1 to PERSIST-3)."""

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
from tests.simulation.core.log_hash_chain import DiskModel
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.process import Process

type RaftRequest = VoteRequest | PreVoteRequest | AppendEntriesRequest | InstallSnapshotRequest
"""The Raft requests that expect a response."""

HARMLESS = ("NOT_A_MEMBER",)
"""The error codes that correct servers can provoke. A non-member cannot know that it is not a member."""


class MessageChecker:
    """A checker for every outgoing message, which also records all the votes cast in the run."""

    def __init__(self) -> None:
        self.votes: dict[tuple[ServerId, int], ServerId] = {}
        """The candidate that received each vote, keyed by voter and term."""

    def check_outgoing(self, process: Process, disk_model: DiskModel, outgoing: Outgoing) -> None:
        """Check that a server's durable state justifies a message that it is about to send."""
        message = outgoing.message
        match message:
            case Refusal():
                if not (
                    message.code in HARMLESS
                    or _is_locked_out(process, disk_model, message.code)
                    or _leads_another_cluster(process, outgoing.to, message.code)
                ):
                    raise Violation(
                        "no protocol errors between correct servers", f"to {outgoing.to}: {message}"
                    )
                return
            case TimeoutNow():
                process.transfers_sent += 1
                _require_whole_log(process, outgoing.to, message)
            case PreVoteRequest() | VoteRequest() | AppendEntriesRequest() | InstallSnapshotRequest():
                self._check_request(process, disk_model, outgoing.to, message)
            case _:
                self._check_response(process, disk_model, outgoing, message)
        self._require_durable_term(disk_model, message)

    def require_terms_rise(self, process: Process, messages: Iterable[Outgoing]) -> None:
        """Check that no message has a lower term than one in an earlier batch of this process (TERM-1,
        PERSIST-1).
        """
        before = highest = process.highest_sent_term
        for outgoing in messages:
            message = outgoing.message
            if isinstance(message, Refusal) or message.term == before:
                continue
            if message.term < before:
                text = f"{process.server}: {before}, then {message.term}"
                raise Violation("sent terms never decrease", text)
            highest = max(highest, message.term)
        process.highest_sent_term = highest

    def require_unanimity(self, process: Process, hard: HardState) -> None:
        """Check that a FRESH candidate locks a member list only after a unanimous pre-vote (FORM-3)."""
        if process.status.membership_state != "fresh" or hard.voted_for != process.server:
            return
        others = set(hard.lock or ()) - {process.server}
        if not any(others <= granted for granted in (set[ServerId](), *process.pre_granted.values())):
            text = f"{process.server} locks {len(others) + 1} servers by {process.pre_granted}"
            raise Violation("locks need a unanimous pre-vote", text)

    def _require_durable_term(self, disk_model: DiskModel, message: Message) -> None:
        durable = disk_model.hard_state.term
        if message.term > durable:
            raise Violation("term durable before it is sent", f"{message}, while the disk has {durable}")

    # ---------------------------------------------------------------------------------------------- requests

    def _check_request(
        self, process: Process, disk_model: DiskModel, to: ServerId, request: RaftRequest
    ) -> None:
        if process.asked.setdefault((to, request.seq), request) is not request:
            raise Violation(
                "sequence numbers are unique", f"{request} repeats {process.asked[to, request.seq]}"
            )
        process.asked_at[to, request.seq] = process.world.schedule.now
        match request:
            case VoteRequest():
                hard = disk_model.hard_state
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

    def _check_response(
        self, process: Process, disk_model: DiskModel, outgoing: Outgoing, response: Response
    ) -> None:
        request = process.find_request(outgoing.via, response.seq)
        if request is None or request.term != response.request_term:
            raise Violation("responses match a request", f"{response} answers {request}")
        match response, request:
            case VoteResponse(vote_granted=True), VoteRequest():
                self._check_grant(process, disk_model, outgoing.to, request)
            case PreVoteResponse(vote_granted=True), PreVoteRequest():
                self._require_same_cluster(process, outgoing.to, request)
            case AppendEntriesResponse(success=True), AppendEntriesRequest():
                end = request.prev_log_index + len(request.entries)
                if response.match_index > end:
                    raise Violation("match within the request", f"{response} to a request that ends at {end}")
                self._check_acknowledgment(process, disk_model, response.match_index, request)
            case InstallSnapshotResponse(installed=True), InstallSnapshotRequest():
                self._check_acknowledgment(process, disk_model, request.last_included_index, request)
            case _:
                pass

    def _check_grant(self, process: Process, disk_model: DiskModel, to: ServerId, request: VoteRequest) -> None:
        voter = process.server
        hard = disk_model.hard_state
        self._require_same_cluster(process, to, request)
        if hard.term < request.term or (hard.term == request.term and hard.voted_for != to):
            raise Violation("vote durable before the grant", f"{voter} grants {request}; the disk has {hard}")
        if disk_model.chain.last == 0 and hard.lock != request.members:
            raise Violation("lock durable", f"{voter} grants {request}; the disk is locked to {hard.lock}")
        self._vote(voter, request.term, to)

    def _require_same_cluster(
        self, process: Process, to: ServerId, request: VoteRequest | PreVoteRequest
    ) -> None:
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

    def _check_acknowledgment(
        self,
        process: Process,
        disk_model: DiskModel,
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
            raise Violation(
                "acknowledged is durable", f"{process.server} acknowledges {index} but has no cluster"
            )
        claimed = model.leader_link(request.term, index)
        if index <= disk_model.chain.base and claimed in (None, model.committed[index - 1].link):
            return
        if claimed is None or claimed not in disk_model.ever_durable:
            text = (
                f"{process.server} acknowledges {index} to the leader of term {request.term}; its disk ends at "
            )
            raise Violation("acknowledged is durable", f"{text}{disk_model.chain.last}")


def _require_whole_log(process: Process, to: ServerId, message: TimeoutNow) -> None:
    """Check that a leadership transfer starts only when the log is committed and durable on the target.

    Otherwise, the outcome of the leader's last commands would be unknown (TRANSFER-1). If a stale copy has
    replaced the target's disk, the original disk counts too, because the leader cannot know about that.
    """
    checker = process.world.checker
    last = process.chain.last
    commit = process.status.commit_index
    if commit < last:
        text = f"{process.server} asks {to} to lead, and has committed {commit} of {last} entries"
        raise Violation("a transfer waits for the commit", text)
    chains = [disks[to].chain for disks in (checker.disk_models, checker.replaced_disks) if to in disks]
    links = [chain.link_at(last) for chain in chains]
    if process.model is not None and any(last < chain.base for chain in chains):
        links.append(process.model.committed[last - 1].link)  # the target has since compacted this entry
    if process.led_term != message.term or process.chain.link_at(last) not in links:
        text = f"{process.server} asks {to}, which has {chains[0].last} of {last} entries"
        raise Violation("the next leader has the whole log", text)


def _is_locked_out(process: Process, disk_model: DiskModel, code: str) -> bool:
    """Return whether a BAD_FORMATION error is justified because the server locked a list that never formed.

    This happens when a node id runs twice: the cluster forms with the other process, and the leader's messages
    for that node id reach this one (FORM-8).
    """
    lock = disk_model.hard_state.lock
    return code == "BAD_FORMATION" and lock is not None and process.server in lock and process.model is None


def _leads_another_cluster(process: Process, claimant: ServerId, code: str) -> bool:
    """Return whether a TWO_LEADERS error is justified because two clusters have leaders in the same term.

    Both leaders can contact one fresh server if both clusters try to add it.
    """
    term = process.status.term
    leader = process.raft._state.leader  # the status omits a silent leader
    leaders = [
        model.leaders[term][0] for model in process.world.checker.models.values() if term in model.leaders
    ]
    return code == "TWO_LEADERS" and claimant in leaders and leader in leaders
