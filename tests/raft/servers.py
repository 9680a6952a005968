"""Factories for servers in the states that tests start from: fresh, locked, member, candidate and leader."""

from casty.raft.events import Role
from casty.raft.messages import Message, PreVoteRequest, Request, VoteRequest
from casty.raft.options import Options
from casty.raft.types import Entry, HardState, Recovered, ServerId, Snapshot, Term
from tests.raft.harness import Server
from tests.raft.shorthand import (
    N1,
    N2,
    N5,
    commands,
    configuration,
    entry_one,
    log,
    members,
    members_entry,
    yes,
)


def fresh(size: int = 3, *, term: int = 0, me: ServerId = N1, discovered: bool = True) -> Server:
    """Return a server with no log and no member list, which by default has discovered n1 to n<size>."""
    recovered = Recovered(me.store_id, HardState(Term(term)))
    n = Server(recovered, me=me, options=Options(expected_size=size))
    if discovered:
        n.discovers(me, *(peer for peer in members(size) if peer.node_id != me.node_id))
    n.clear_outbox()
    return n


def locked(size: int = 3, *, term: int = 1, voted_for: ServerId | None = None, me: ServerId = N1) -> Server:
    """Return a server that has locked the member list n1 to n<size> for cluster formation, but has no log."""
    hard = HardState(Term(term), voted_for, members(size))
    n = Server(Recovered(me.store_id, hard), me=me, options=Options(expected_size=size))
    n.discovers(*members(size))
    n.clear_outbox()
    return n


def member(
    *terms: int,
    size: int = 3,
    term: int | None = None,
    voted_for: ServerId | None = None,
    after: Snapshot | None = None,
    me: ServerId = N1,
    options: Options | None = None,
) -> Server:
    """Return a cluster member that is connected to all peers, and whose log entries have these terms.

    The entries follow the snapshot `after`, if given. The current term defaults to that of the last entry.
    """
    first = 1 if after is None else after.last_included_index + 1
    entries = log(*terms, size=size) if after is None else commands(first, *terms)
    last_term = terms[-1] if terms else after.last_included_term if after is not None else 0
    hard = HardState(Term(last_term if term is None else term), voted_for, members(size))
    recovered = Recovered(me.store_id, hard, after, entries)
    n = Server(recovered, me=me, options=options or Options(expected_size=size))
    n.connects(*(peer for peer in members(size) if peer != me))
    n.clear_outbox()
    return n


def with_log(*entries: Entry, me: ServerId = N1, options: Options | None = None) -> Server:
    """Return a server with this log, in the term of its last entry and connected to all members."""
    recovered = Recovered(me.store_id, HardState(entries[-1].term), None, entries)
    n = Server(recovered, me=me, options=options or Options(expected_size=3))
    n.connects(*sorted(n.configuration.servers - {me}))
    n.clear_outbox()
    return n


def learner() -> Server:
    """Return n5 as a learner in a cluster whose voters are n1 to n3."""
    return with_log(entry_one(1), members_entry(1, configuration(learners=(N5,))), me=N5)


def elect(n: Server) -> Server:
    """Make `n` the leader by firing its election timer and granting all of its pre-vote and vote requests."""
    n.tick()
    for kind in (PreVoteRequest, VoteRequest):
        for to, message, _ in list(n.outbox):
            if isinstance(message, kind):
                n.receives(to, yes(message))
    n.outbox = [m for m in n.outbox if not isinstance(m.message, PreVoteRequest | VoteRequest)]
    assert n.role is Role.LEADER
    return n


def formed(size: int = 3) -> Server:
    """Return a server that has just won a new cluster's first election, with its first requests in
    the outbox.
    """
    n = fresh(size)
    peers = members(size)[1:]
    n.connects(*peers)
    ask = pre_votes(n)
    for peer in peers:
        n.receives(peer, yes(ask))
    request = only(n.sent_to(N2), VoteRequest)
    n.clear_outbox()
    for peer in peers:
        n.receives(peer, yes(request))
    return n


def candidate(
    *terms: int, size: int = 3, term: int | None = None, after: Snapshot | None = None
) -> tuple[Server, VoteRequest]:
    """Return a member that has just become a candidate in `term` + 1, and the vote request that it sent."""
    n = member(*terms, size=size, term=term, after=after)
    return n, campaign(n, size)


def leader(
    *terms: int,
    size: int = 3,
    term: int | None = None,
    after: Snapshot | None = None,
    options: Options | None = None,
) -> Server:
    """Return a member that has just been elected in `term` + 1, with its first requests in the outbox."""
    n = member(*terms, size=size, term=term, after=after, options=options)
    request = campaign(n, size)
    n.clear_outbox()
    win(n, request, size)
    return n


def steady(*terms: int, size: int = 3, options: Options | None = None) -> Server:
    """Return a leader whose followers have all of its entries and know its commit index."""
    n = leader(*terms, size=size, options=options)
    for _ in range(3):
        acknowledge(n, *members(size)[1:])
    n.clear_outbox()
    return n


def campaign(n: Server, size: int) -> VoteRequest:
    """Fire the election timer, grant a majority of pre-votes, and return the resulting vote request."""
    peers = [peer for peer in members(size) if peer != n.raft.me]
    ask = pre_votes(n, peers[0])
    for peer in peers[: size // 2]:
        n.receives(peer, yes(ask))
    request = only(n.sent_to(peers[0]), VoteRequest)
    n.clear_outbox()
    return request


def pre_votes(n: Server, peer: ServerId = N2) -> PreVoteRequest:
    """Fire the election timer, and return the pre-vote request that `n` sends to `peer`."""
    n.tick()
    return only(n.sent_to(peer), PreVoteRequest)


def win(n: Server, request: VoteRequest, size: int) -> None:
    """Grant a candidate's vote request from just enough peers to elect it."""
    peers = [peer for peer in members(size) if peer != n.raft.me]
    for peer in peers[: size // 2]:
        n.receives(peer, yes(request))
    assert n.role is Role.LEADER


def only[M: Request](messages: list[Message], kind: type[M]) -> M:
    """Return the message of type `kind`, asserting that there is exactly one."""
    found = [message for message in messages if isinstance(message, kind)]
    assert len(found) == 1, f"expected one {kind.__name__} in {messages}"
    return found[0]


def acknowledge(n: Server, *peers: ServerId) -> None:
    """Answer every AppendEntries request that `n` has sent to these peers with success."""
    for peer in peers:
        for request in n.appends(peer):
            n.receives(peer, yes(request))


def sent(n: Server, peer: ServerId = N2) -> list[tuple[int, int]]:
    """Take the AppendEntries requests sent to `peer`, and return the `prev_log_index` and entry
    count of each.
    """
    return [(message.prev_log_index, len(message.entries)) for message in n.appends(peer)]
