"""Servers in the states that tests start from: fresh, locked, member, candidate, leader."""

from __future__ import annotations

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
    """A server with an empty disk, or one with only a term. It has discovered exactly n1 to n<size>."""
    recovered = Recovered(me.store_id, HardState(Term(term)))
    n = Server(recovered, me=me, options=Options(expected_size=size))
    if discovered:
        n.discovers(me, *(peer for peer in members(size) if peer.node_id != me.node_id))
    n.forget()
    return n


def locked(size: int = 3, *, term: int = 1, voted_for: ServerId | None = None, me: ServerId = N1) -> Server:
    """A server that is locked to the list n1 to n<size>, without entry 1."""
    hard = HardState(Term(term), voted_for, members(size))
    n = Server(Recovered(me.store_id, hard), me=me, options=Options(expected_size=size))
    n.discovers(*members(size))
    n.forget()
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
    """A server of a formed cluster with a log of these terms, after the snapshot where one is given.

    Its own term is that of the last entry, unless said otherwise. All peers are connected.
    """
    first = 1 if after is None else after.last_included_index + 1
    entries = log(*terms, size=size) if after is None else commands(first, *terms)
    last_term = terms[-1] if terms else after.last_included_term if after is not None else 0
    hard = HardState(Term(last_term if term is None else term), voted_for, members(size))
    recovered = Recovered(me.store_id, hard, after, entries)
    n = Server(recovered, me=me, options=options or Options(expected_size=size))
    n.connects(*(peer for peer in members(size) if peer != me))
    n.forget()
    return n


def with_log(*entries: Entry, me: ServerId = N1, options: Options | None = None) -> Server:
    """A server with this log, in the term of the last entry. All servers of its configuration are connected."""
    recovered = Recovered(me.store_id, HardState(entries[-1].term), None, entries)
    n = Server(recovered, me=me, options=options or Options(expected_size=3))
    n.connects(*sorted(n.configuration.servers - {me}))
    n.forget()
    return n


def learner() -> Server:
    """n5, a learner of the cluster of n1 to n3."""
    return with_log(entry_one(1), members_entry(1, configuration(learners=(N5,))), me=N5)


def elect(n: Server) -> Server:
    """Times out, and gets all pre-votes and votes that it asks for."""
    n.tick()
    for kind in (PreVoteRequest, VoteRequest):
        for to, message, _ in list(n.outbox):
            if isinstance(message, kind):
                n.hears(to, yes(message))
    n.outbox = [m for m in n.outbox if not isinstance(m.message, PreVoteRequest | VoteRequest)]
    assert n.role is Role.LEADER
    return n


def formed(size: int = 3) -> Server:
    """A fresh server that has just won a formation. Its messages since then are not read yet."""
    n = fresh(size)
    peers = members(size)[1:]
    n.connects(*peers)
    ask = pre_votes(n)
    for peer in peers:
        n.hears(peer, yes(ask))
    request = only(n.says(N2), VoteRequest)
    n.forget()
    for peer in peers:
        n.hears(peer, yes(request))
    return n


def candidate(
    *terms: int, size: int = 3, term: int | None = None, after: Snapshot | None = None
) -> tuple[Server, VoteRequest]:
    """A member that has just asked for votes in `term` + 1, and its request."""
    n = member(*terms, size=size, term=term, after=after)
    return n, campaign(n, size)


def leader(
    *terms: int,
    size: int = 3,
    term: int | None = None,
    after: Snapshot | None = None,
    options: Options | None = None,
) -> Server:
    """A member that has just been elected in `term` + 1. Its messages since then are not read yet."""
    n = member(*terms, size=size, term=term, after=after, options=options)
    request = campaign(n, size)
    n.forget()
    win(n, request, size)
    return n


def steady(*terms: int, size: int = 3, options: Options | None = None) -> Server:
    """A leader whose followers have all entries and know the commit index."""
    n = leader(*terms, size=size, options=options)
    for _ in range(3):
        acknowledge(n, *members(size)[1:])
    n.forget()
    return n


def campaign(n: Server, size: int) -> VoteRequest:
    """Times out and gets all pre-votes; returns the RequestVote that it then sends to every peer."""
    peers = [peer for peer in members(size) if peer != n.raft.me]
    ask = pre_votes(n, peers[0])
    for peer in peers[: size // 2]:
        n.hears(peer, yes(ask))
    request = only(n.says(peers[0]), VoteRequest)
    n.forget()
    return request


def pre_votes(n: Server, peer: ServerId = N2) -> PreVoteRequest:
    """Times out; returns the PreVoteRequest that it then sends to `peer` and all others."""
    n.tick()
    return only(n.says(peer), PreVoteRequest)


def win(n: Server, request: VoteRequest, size: int) -> None:
    """Exactly as many peers as needed grant their votes."""
    peers = [peer for peer in members(size) if peer != n.raft.me]
    for peer in peers[: size // 2]:
        n.hears(peer, yes(request))
    assert n.role is Role.LEADER


def only[M: Request](messages: list[Message], kind: type[M]) -> M:
    """The one message of that kind."""
    found = [message for message in messages if isinstance(message, kind)]
    assert len(found) == 1, f"expected one {kind.__name__} in {messages}"
    return found[0]


def acknowledge(n: Server, *peers: ServerId) -> None:
    """Each peer acknowledges all AppendEntries that it has got since the last call."""
    for peer in peers:
        for request in n.appends(peer):
            n.hears(peer, yes(request))


def sent(n: Server, peer: ServerId = N2) -> list[tuple[int, int]]:
    """For each AppendEntries to `peer`: where it begins, and the number of its entries."""
    return [(message.prev_log_index, len(message.entries)) for message in n.appends(peer)]
