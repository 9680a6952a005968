"""The Raft RPC messages, named as in the paper (Figures 2 and 13).

Every message carries its sender's current term, except an early acknowledgment, which carries the last durable
one (spec APPEND-8). The connection identifies the sender. A process never reuses a sequence number (`seq`).
A response echoes the request's `seq` and term, so it matches exactly one request.
"""

from dataclasses import dataclass
from typing import NamedTuple

from casty.raft.types import Configuration, Entry, Index, Members, Term

# The four vote messages are dataclasses so that a vote never compares equal to a pre-vote with the same
# fields. The other messages are named tuples, which are cheaper.


@dataclass(frozen=True, slots=True)
class VoteRequest:
    """The RequestVote RPC: a candidate asks for the receiver's vote in `term`."""

    term: Term
    seq: int
    last_log_index: Index
    last_log_term: Term
    formation: bool
    """Whether this is a cluster's first election. If so, voting commits the voter to `members`."""
    members: Members
    """The cluster's founding members, or the proposed ones in a formation election."""


@dataclass(frozen=True, slots=True)
class VoteResponse:
    term: Term
    request_term: Term
    seq: int
    vote_granted: bool


@dataclass(frozen=True, slots=True)
class PreVoteRequest:
    """The Pre-Vote RPC: a server asks whether it would get the receiver's vote in `term` + 1.

    The request changes neither the receiver's term nor its vote (thesis §9.6).
    """

    term: Term
    seq: int
    last_log_index: Index
    last_log_term: Term
    formation: bool
    members: Members


@dataclass(frozen=True, slots=True)
class PreVoteResponse:
    term: Term
    request_term: Term
    seq: int
    vote_granted: bool


class AppendEntriesRequest(NamedTuple):
    term: Term
    seq: int
    prev_log_index: Index
    prev_log_term: Term
    leader_commit: Index
    entries: tuple[Entry, ...] = ()


class AppendEntriesResponse(NamedTuple):
    term: Term
    request_term: Term
    seq: int
    success: bool
    match_index: Index
    """The index up to which the follower's durable log matches the leader's, or 0 on rejection.

    It is at most ``prev_log_index + len(entries)``.
    """
    conflict_index: Index | None = None
    """The index to retry from: where `conflict_term` begins, or just past the log's end if it is too short."""
    conflict_term: Term | None = None
    """The term of the entry at `prev_log_index`; None if the log is too short."""


class InstallSnapshotRequest(NamedTuple):
    """One chunk of a snapshot. Each chunk identifies its snapshot, so different snapshots are never mixed."""

    term: Term
    seq: int
    last_included_index: Index
    last_included_term: Term
    members: Members
    """The cluster's founding members."""
    configuration: Configuration
    """The configuration after the last included entry."""
    size: int
    """Bytes in the whole snapshot."""
    checksum: int
    """CRC-32 of the whole snapshot."""
    offset: int
    data: bytes
    done: bool


class InstallSnapshotResponse(NamedTuple):
    term: Term
    request_term: Term
    seq: int
    last_included_index: Index
    offset: int
    """The offset of the next byte that the receiver needs."""
    installed: bool
    """Whether the receiver durably has everything up to `last_included_index`."""


class TimeoutNow(NamedTuple):
    """Asks the receiver to start an election immediately, skipping the pre-vote (thesis §3.10).

    Only the leader of `term` sends it. There is no response other than the receiver's vote request.
    """

    term: Term


class Refusal(NamedTuple):
    """The ERROR frame sent for an invalid request, in addition to any response."""

    code: str
    rule: str
    text: str


type Request = VoteRequest | PreVoteRequest | AppendEntriesRequest | InstallSnapshotRequest | TimeoutNow
type Response = VoteResponse | PreVoteResponse | AppendEntriesResponse | InstallSnapshotResponse
type Message = Request | Response
