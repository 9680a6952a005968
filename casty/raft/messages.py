"""The Raft RPCs as values, with the paper's names (Figures 2 and 13).

Every message carries its sender's current term. The connection tells who the sender is.
A requester uses each `seq` once in a boot. A reply repeats it together with the request's term, so that every
reply belongs to exactly one request.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from casty.raft.types import Configuration, Entry, Index, Members, Term

# These four are dataclasses, because two messages with equal fields must not be equal. The others are tuples,
# which cost less.


@dataclass(frozen=True, slots=True)
class VoteRequest:
    """RequestVote: "vote for me in `term`"."""

    term: Term
    seq: int
    last_log_index: Index
    last_log_term: Term
    formation: bool
    """True if the candidate has no log yet. The vote then locks the voter to `members`."""
    members: Members
    """The list that is to form the cluster, or the list that formed it."""


@dataclass(frozen=True, slots=True)
class VoteResponse:
    term: Term
    request_term: Term
    seq: int
    vote_granted: bool


@dataclass(frozen=True, slots=True)
class PreVoteRequest:
    """ "Would you vote for me in `term` + 1?" Changes nothing at the receiver (thesis §9.6)."""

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
    """The follower durably has the leader's log up to here, at most ``prev_log_index + len(entries)``; 0 if it
    refuses."""
    conflict_index: Index | None = None
    """Where the leader should try next: the first index of `conflict_term`, or the index after a short log."""
    conflict_term: Term | None = None
    """The term of the entry at `prev_log_index`; None if the log is too short."""


class InstallSnapshotRequest(NamedTuple):
    """One chunk of a snapshot. Every chunk identifies the snapshot, so that chunks of two are never mixed."""

    term: Term
    seq: int
    last_included_index: Index
    last_included_term: Term
    members: Members
    """The list that formed the cluster."""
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
    """The receiver has log and state up to `last_included_index`, durably."""


class TimeoutNow(NamedTuple):
    """The leader of `term` asks the receiver to campaign at once, without a pre-vote (thesis §3.10).

    It has no response. The receiver's request for votes shows that it has arrived.
    """

    term: Term


class Refusal(NamedTuple):
    """The ERROR frame that the sender of a bad request gets, beside the response."""

    code: str
    rule: str
    text: str


type Request = VoteRequest | PreVoteRequest | AppendEntriesRequest | InstallSnapshotRequest | TimeoutNow
type Response = VoteResponse | PreVoteResponse | AppendEntriesResponse | InstallSnapshotResponse
type Message = Request | Response
