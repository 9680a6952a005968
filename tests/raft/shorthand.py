"""Short constructors for Raft messages, log entries and snapshots.

A log position is an (index, term) pair, so ``last=(3, 2)`` is entry 3 of term 2. Entry 1 of a log holds the
member list. Every other entry is a command whose data is its own position.
"""

from casty.raft.configuration import encode_configuration
from casty.raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    PreVoteRequest,
    PreVoteResponse,
    Response,
    VoteRequest,
    VoteResponse,
)
from casty.raft.types import (
    ClusterId,
    Configuration,
    Entry,
    EntryKind,
    Index,
    Members,
    NodeId,
    ServerId,
    Snapshot,
    StoreId,
    Term,
)
from tests.support.snapshots import DATA, with_data

ELECTION = 1000
"""The default election timeout of `Options`, in milliseconds."""
HEARTBEAT = 300
"""The default heartbeat interval of `Options`, in milliseconds."""

SEQ = 77
"""The default sequence number of the requests that tests send."""


CLUSTER = ClusterId(b"c" * 16)
"""The cluster that the logs and snapshots of these tests belong to."""


def server(number: int, store: int | None = None) -> ServerId:
    """Return the id of server n<number>. Pass `store` to give it a different storage id, as after a
    lost disk.
    """
    return ServerId(NodeId(f"n{number}"), StoreId(bytes([store or number]) * 16))


N1, N2, N3, N4, N5 = (server(number) for number in range(1, 6))

N1_NEW_DISK = server(1, store=9)
"""The server id of n1 after it has lost its disk."""


def members(size: int) -> Members:
    return tuple(server(number) for number in range(1, size + 1))


THREE = members(3)


# ------------------------------------------------------------------------------------------- logs and snapshots


def configuration(
    size: int = 3,
    *,
    servers: Members | None = None,
    outgoing: Members = (),
    learners: Members = (),
    newcomers: Members = (),
) -> Configuration:
    """Return a configuration whose voters are `servers`, or by default n1 to n<size>."""
    return Configuration(CLUSTER, servers or members(size), outgoing, learners, newcomers)


def members_entry(term: int, configuration: Configuration) -> Entry:
    """Return a log entry that contains this configuration."""
    return Entry(Term(term), EntryKind.MEMBERS, encode_configuration(configuration))


def entry_one(term: int, size: int = 3, *, servers: Members | None = None) -> Entry:
    return members_entry(term, configuration(size, servers=servers))


def command(index: int, term: int) -> Entry:
    return Entry(Term(term), EntryKind.COMMAND, f"{index}@{term}".encode())


def noop(term: int) -> Entry:
    return Entry(Term(term), EntryKind.NOOP, b"")


def commands(first: int, *terms: int) -> tuple[Entry, ...]:
    """Return one command entry for each term, at consecutive indexes starting from `first`."""
    return tuple(command(first + place, term) for place, term in enumerate(terms))


def log(*terms: int, size: int = 3) -> tuple[Entry, ...]:
    """Return a complete log whose entries have these terms. Entry 1 lists n1 to n<size> as the voters."""
    return (entry_one(terms[0], size), *commands(2, *terms[1:])) if terms else ()


def snapshot(
    index: int,
    term: int,
    data: bytes = b"state",
    *,
    size: int = 3,
    servers: Members | None = None,
    now: Configuration | None = None,
) -> Snapshot:
    """Return a snapshot of a cluster founded by `servers`. Pass `now` if the configuration has
    since changed.
    """
    first = configuration(size, servers=servers)
    return with_data(Snapshot(Index(index), Term(term), first.voters, now or first), data)


# -------------------------------------------------------------------------------------- requests the test makes


def vote(
    term: int,
    *,
    last: tuple[int, int] = (0, 0),
    formation: bool = False,
    members: Members = THREE,
    seq: int = SEQ,
) -> VoteRequest:
    return VoteRequest(Term(term), seq, Index(last[0]), Term(last[1]), formation, members)


def pre_vote(
    term: int,
    *,
    last: tuple[int, int] = (0, 0),
    formation: bool = False,
    members: Members = THREE,
    seq: int = SEQ,
) -> PreVoteRequest:
    """Return a pre-vote request, which asks whether the receiver would grant its vote in `term` + 1."""
    return PreVoteRequest(Term(term), seq, Index(last[0]), Term(last[1]), formation, members)


def append(
    term: int,
    *entries: Entry,
    prev: tuple[int, int] = (0, 0),
    commit: int = 0,
    seq: int = SEQ,
) -> AppendEntriesRequest:
    """Return an AppendEntries request, which is a heartbeat if it has no entries."""
    return AppendEntriesRequest(Term(term), seq, Index(prev[0]), Term(prev[1]), Index(commit), entries)


def install(
    term: int,
    snapshot: Snapshot,
    *,
    offset: int = 0,
    length: int | None = None,
    size: int | None = None,
    checksum: int | None = None,
    seq: int = SEQ,
) -> InstallSnapshotRequest:
    """Return an InstallSnapshot request with `length` bytes from `offset`, or by default all
    remaining bytes.
    """
    data = DATA[snapshot][offset : None if length is None else offset + length]
    return InstallSnapshotRequest(
        term=Term(term),
        seq=seq,
        last_included_index=snapshot.last_included_index,
        last_included_term=snapshot.last_included_term,
        members=snapshot.origin,
        configuration=snapshot.configuration,
        size=snapshot.size if size is None else size,
        checksum=snapshot.checksum if checksum is None else checksum,
        offset=offset,
        data=data,
        done=offset + len(data) >= snapshot.size,
    )


# ------------------------------------------------------------------------------- answers to the test's requests


def granted(term: int, *, seq: int = SEQ) -> VoteResponse:
    return VoteResponse(Term(term), Term(term), seq, True)


def denied(term: int, *, asked: int | None = None, seq: int = SEQ) -> VoteResponse:
    """Return a vote denial from a server in `term`. Pass `asked` if the request had a different term."""
    return VoteResponse(Term(term), Term(term if asked is None else asked), seq, False)


def pre_granted(term: int, *, asked: int | None = None, seq: int = SEQ) -> PreVoteResponse:
    return PreVoteResponse(Term(term), Term(term if asked is None else asked), seq, True)


def pre_denied(term: int, *, asked: int | None = None, seq: int = SEQ) -> PreVoteResponse:
    return PreVoteResponse(Term(term), Term(term if asked is None else asked), seq, False)


def success(term: int, match: int, *, seq: int = SEQ) -> AppendEntriesResponse:
    return AppendEntriesResponse(Term(term), Term(term), seq, True, Index(match))


def refusal(
    term: int,
    *,
    asked: int | None = None,
    hint: tuple[int, int | None] | None = None,
    seq: int = SEQ,
) -> AppendEntriesResponse:
    """Return an AppendEntries rejection from a server in `term`. `hint` is (conflict_index, conflict_term)."""
    index, hint_term = hint or (None, None)
    return AppendEntriesResponse(
        Term(term),
        Term(term if asked is None else asked),
        seq,
        False,
        Index(0),
        None if index is None else Index(index),
        None if hint_term is None else Term(hint_term),
    )


def installed(term: int, index: int, size: int, *, seq: int = SEQ) -> InstallSnapshotResponse:
    return InstallSnapshotResponse(Term(term), Term(term), seq, Index(index), size, True)


def wants(
    term: int, index: int, offset: int, *, asked: int | None = None, seq: int = SEQ
) -> InstallSnapshotResponse:
    """Return an InstallSnapshot response that asks for the chunk at `offset`."""
    request_term = Term(term if asked is None else asked)
    return InstallSnapshotResponse(Term(term), request_term, seq, Index(index), offset, False)


# ---------------------------------------------------------------------------- what a peer answers to the server

type RaftRequest = VoteRequest | PreVoteRequest | AppendEntriesRequest | InstallSnapshotRequest
"""The Raft requests that expect a response."""


def yes(request: RaftRequest, *, upto: int | None = None) -> Response:
    """Return a response that grants the vote, or acknowledges the entries or snapshot chunk, in `request`."""
    term = request.term
    seq = request.seq
    match request:
        case VoteRequest():
            return VoteResponse(term, term, seq, True)
        case PreVoteRequest():
            return PreVoteResponse(term, term, seq, True)
        case AppendEntriesRequest():
            end = request.prev_log_index + len(request.entries)
            return AppendEntriesResponse(term, term, seq, True, Index(end if upto is None else upto))
        case InstallSnapshotRequest():
            end = request.offset + len(request.data)
            return InstallSnapshotResponse(term, term, seq, request.last_included_index, end, request.done)


def no(
    request: RaftRequest, *, term: int | None = None, hint: tuple[int, int | None] | None = None
) -> Response:
    """Return a response that rejects `request`, from a peer in `term` or by default in the request's term."""
    own = Term(term or request.term)
    seq = request.seq
    match request:
        case VoteRequest():
            return VoteResponse(own, request.term, seq, False)
        case PreVoteRequest():
            return PreVoteResponse(own, request.term, seq, False)
        case AppendEntriesRequest():
            return refusal(own, asked=request.term, hint=hint, seq=seq)
        case InstallSnapshotRequest():
            return wants(own, request.last_included_index, 0, asked=request.term, seq=seq)
