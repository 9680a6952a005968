"""Cases for cluster ids that are learned after the hellos (PEER-20, MEMBERS-15, HELLO-12)."""

from __future__ import annotations

import asyncio
from typing import Final

from conformance.case import Harm, case
from conformance.cases.formation import vote_in_formation
from conformance.cases.snapshot import chunk, install
from conformance.cases.steps import expect_refused, follow_n2, meet_n1, start_n1
from conformance.harness.connection import Connection, Received
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster, decode_members, entries
from conformance.outcome import ExpectationFailed
from conformance.wire.describe import summary
from conformance.wire.message import Entry, Server, encode_configuration, message

OTHER_ID: Final = b"another cluster!"


def is_request_of_member(received: Received) -> bool:
    """Whether this is a Raft request that only a server with a cluster id sends (FORM-3)."""
    if received.kind in ("PRE_VOTE_REQUEST", "VOTE_REQUEST"):
        return not received["formation"]
    return received.kind in ("APPEND_ENTRIES_REQ", "INSTALL_SNAPSHOT_REQ", "TIMEOUT_NOW")


def expect_announced(scripted: ScriptedCluster) -> None:
    """Raises `ExpectationFailed` if a member's request came before the cluster id, on any connection."""
    for peer in scripted.peers:
        for connection in peer.connections:
            came = (*connection.inbox.all, *(it for it in peer.requests.all if it.connection is connection))
            announced = connection.hello.get("cluster_id") if connection.hello is not None else None
            for received in came:
                if received.kind == "PEER_LIST.peers":
                    announced = received.get("cluster_id") or announced
                elif is_request_of_member(received) and announced != scripted.cluster_id:
                    expected = f"the cluster id on {connection.inbox.name}, before this request (PEER-20)"
                    got = "no cluster id" if announced is None else f"the id {announced.hex()}"
                    raise received.failure(expected, f"{got}, then {summary(received.message)}")


async def await_pre_vote(peer: Peer) -> None:
    """Waits for a member's pre-vote request, which may come on the peer's own connection (PEER-13)."""
    inboxes = (peer.requests, peer.raft.inbox)
    waiting = [asyncio.create_task(inbox.receive("PRE_VOTE_REQUEST", formation=False)) for inbox in inboxes]
    try:
        await next(asyncio.as_completed(waiting))
    finally:
        for task in waiting:
            task.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)


@case("D-84", "PEER-20")
async def first_leader_announces_before_entry_1(env: CaseEnv) -> None:
    """The first leader announces the cluster id before it sends entry 1, on the same connection.

    given: n1 is fresh, so its hellos to n2 and n3 have no cluster id
    when: both elect it
    expect: on each connection, a PEER_LIST with the cluster id of entry 1 comes before the first AppendEntries
    why: a server of another cluster could not tell that it must drop the request
    hint: announce the id on all connections as soon as you generate it, before sending anything else
    """
    scripted, _, _ = await meet_n1(env, eager=True)
    first = (await scripted.elect())["n2"]
    while not first["entries"]:
        first = await scripted.peers[0].requests.receive("APPEND_ENTRIES_REQ")
    scripted.cluster_id, _ = decode_members(first["entries"][0])
    expect_announced(scripted)


@case("D-85", "PEER-20")
async def follower_announces_before_it_campaigns(env: CaseEnv) -> None:
    """A follower announces the cluster id of entry 1 on each connection before its first request there.

    given: n1 is fresh. n2 and n3 have sent a hello. n1 can dial n2, but not n3
    when: n2 forms the cluster and goes silent. n1 asks for pre-votes
    expect: on each connection with such a request, a PEER_LIST with the cluster id comes first
    why: an announcement on another connection may arrive after the request
    hint: requests may also go on a connection that the other node dialed (PEER-13)
    """
    scripted, n2, n3 = await start_n1(env, eager=True)
    await scripted.meet(n2, back=True)
    await n3.dial(scripted.node.address, "n1")
    await scripted.form(n2)
    await await_pre_vote(n2)
    await n3.raft.ping()
    expect_announced(scripted)


@case("S-71", "PEER-20", capabilities=("snapshot",))
async def cluster_id_of_a_snapshot_is_announced(env: CaseEnv) -> None:
    """A server that learns its cluster id from a snapshot announces it before its first request.

    given: n1 granted n2 its formation vote, and has not received entry 1
    when: n2 sends a snapshot and goes silent. n1 asks for pre-votes
    expect: on each connection with such a request, a PEER_LIST with the cluster id comes first
    why: such a server never stores entry 1, but it is a member like any other
    """
    scripted, _, _ = await meet_n1(env, eager=True)
    await vote_in_formation(scripted)
    scripted.term = 1
    await install(scripted, scripted.peers[0], (20, 1))
    for peer in scripted.peers:
        await await_pre_vote(peer)
    expect_announced(scripted)


@case("D-87", "PEER-20")
async def cluster_id_is_announced_after_a_late_hello(env: CaseEnv) -> None:
    """A node also announces its cluster id on connections that were mid-handshake when it learned the id.

    given: n1 is fresh. It has dialed n3 and sent a hello, and n3 has not answered
    when: n2 forms the cluster and goes silent. Then n3 answers the hello. n1 asks for pre-votes
    expect: on each connection with such a request, a PEER_LIST with the cluster id comes first
    why: the hello was sent before the id was known, and the handshake finished after it was announced
    hint: put the cluster id into the first PEER_LIST of each connection
    """
    scripted, n2, n3 = await start_n1(env, eager=True)
    n3.answers_hello = False
    await scripted.meet()
    try:
        async with asyncio.timeout(env.timeout):
            while not any(it.lane in ("raft", "all") for it in n3.connections if it is not n3.raft):
                await n3.raft.ping()
    except TimeoutError:
        raise ExpectationFailed(f"n1 to dial n3 at {n3.address} (PEER-2)", "no hello") from None
    await scripted.form(n2)
    n3.answers_hello = True
    for connection in n3.connections:
        if connection is not n3.raft and connection.lane is not None:
            connection.send(n3.hello(connection.lane), n3.peers())
    await await_pre_vote(n3)
    expect_announced(scripted)


def announce(peer: Peer, cluster_id: bytes) -> None:
    """The peer has learned this cluster id after its hello."""
    peer.cluster_id = cluster_id
    peer.raft.send(message("PEER_LIST.peers", peer.node_id, peers=[], cluster_id=cluster_id))


async def expect_unread(scripted: ScriptedCluster, *strangers: Peer) -> None:
    """These servers of another cluster send requests of later terms. The node must still follow n2 in term 1,
    with entry 2 as its last one. It may close their connections at any time."""
    for peer in strangers:
        peer.request(peer.request_vote(4, (9, 4), scripted.members, pre=True))
        peer.request(peer.request_vote(5, (9, 4), scripted.members))
        peer.request(peer.append(5, (2, 1), entries(5, first=3), commit=3))
        peer.request(chunk(scripted, peer, (9, 5), term=5, cluster_id=OTHER_ID))
    for peer in strangers:
        try:
            await peer.raft.ping()
        except ExpectationFailed as failure:
            if not failure.is_cut_off:
                raise
    n2 = scripted.peers[0]
    answer = await n2.ask(n2.append(1, (2, 1)))
    for peer in strangers:
        peer.raft.inbox.expect_none("PRE_VOTE_RESPONSE", "VOTE_RESPONSE", vote_granted=True)
        peer.raft.inbox.expect_none("APPEND_ENTRIES_RES", success=True)
        peer.raft.inbox.expect_none("INSTALL_SNAPSHOT_RES", installed=True)
    answer.expect(term=1, success=True)
    (await n2.ask(n2.append(1, (3, 1)))).expect(term=1, success=False)
    await scripted.replicate(n2, (2, 1), entries(1, first=3))  # a committed entry 3 would conflict


@case("J-75", "MEMBERS-15")
async def listed_server_joins_another_cluster(env: CaseEnv) -> None:
    """A member drops requests from a listed server once that server announces a different cluster id.

    given: n1 follows n2 in term 1. Entry 2 names the newcomer n4, whose hello had no cluster id
    when: n4 announces a different cluster id. It immediately asks for votes, and sends an entry and a
        snapshot, in term 5
    expect: no vote and no success. n1 stays in term 1 with its log. It may close n4's connection
    why: equal indexes and terms say nothing about the logs of two clusters, so the logs would mix
    """
    scripted, n2, _ = await follow_n2(env)
    n4 = env.peer("n4")
    scripted.joined.append(n4)
    await n4.dial(scripted.node.address, "n1")
    await scripted.replicate(n2, (1, 1), [scripted.configuration("n1 n2 n3", newcomers="n4")], commit=1)
    announce(n4, OTHER_ID)
    await expect_unread(scripted, n4)


@case("J-76", "MEMBERS-15")
async def listed_server_was_in_another_cluster_first(env: CaseEnv) -> None:
    """A member remembers foreign cluster ids announced before it joined, and drops those servers' requests.

    given: n1 is fresh. n3 has announced a cluster id in its hello, and n4 in a PEER_LIST
    when: n2 sends the log of another cluster in term 1, with the newcomers n1, n3 and n4. Then n3 and n4 ask
        for votes, and send an entry and a snapshot, in term 5
    expect: no vote and no success. n1 stays in term 1 with its log. It may close the connections of n3 and n4
    why: when the announcements came, n1 had no id to compare them with
    hint: remember the announced id, and compare it for each request
    """
    scripted, n2, n3 = await start_n1(env)
    env.setup.end()
    n4 = env.peer("n4")
    n2.cluster_id, n3.cluster_id = scripted.cluster_id, OTHER_ID
    await scripted.meet(n2, n3, n4)
    announce(n4, OTHER_ID)
    await n4.raft.ping()
    scripted.term = 1
    voters = [n2.server, Server("n5", bytes(16)), Server("n6", bytes(16))]
    log = [
        Entry(1, "members", encode_configuration(scripted.cluster_id, voters, newcomers=newcomers))
        for newcomers in ([], [scripted.server, n3.server, n4.server])
    ]
    await scripted.replicate(n2, (0, 0), log, commit=1)
    await expect_unread(scripted, n3, n4)


async def connect(scripted: ScriptedCluster, peer: Peer, cluster_id: bytes | None) -> Connection:
    """The peer says hello with this cluster id, and the node accepts it."""
    peer.cluster_id = cluster_id
    connection = await peer.dial(scripted.node.address, scripted.node.node_id)
    await connection.ping()
    return connection


@case("D-88", "HELLO-12", harm=Harm.LIVENESS)
async def cluster_id_decides_between_unlisted_servers(env: CaseEnv) -> None:
    """Of two unlisted processes with the same node id, a node prefers the one that has a cluster id.

    given: n1 is LOCKED, and later follows n2. Each time, a live process without a cluster id uses a node id
        that n1 does not list
    when: a process with a different storage id sends a hello with that node id and the cluster id. Finally
        the listed n3 sends a hello without a cluster id, while a process with different storage and the
        cluster id uses its node id
    expect: each time, n1 accepts the new process and closes the connection of the earlier one
    why: n1's configuration may be old, and the server with the cluster id may be the leader
    """
    scripted, n2, n3 = await start_n1(env)

    async def displace(node_id: str) -> None:
        earlier = await connect(scripted, env.peer(node_id), None)
        await connect(scripted, env.peer(node_id), scripted.cluster_id)
        await earlier.expect_closed(f"the connection of the {node_id} without a cluster id to be closed")

    await scripted.meet()
    await vote_in_formation(scripted)
    await displace("n4")
    scripted.term = 1
    await scripted.replicate(n2, (0, 0), [scripted.first_entry])
    await displace("n5")
    await n3.restart()
    n3.answers_hello = False  # it has ended, although n1 dials it again
    unlisted = await connect(scripted, env.peer("n3"), scripted.cluster_id)
    n3.answers_hello = True
    await connect(scripted, n3, None)
    await unlisted.expect_closed("the connection of the n3 that is not listed to be closed")


@case("D-89", "HELLO-12", "HELLO-7", harm=Harm.LIVENESS)
async def cluster_id_decides_nothing_else(env: CaseEnv) -> None:
    """A hello with the cluster id cannot evict a peer that is listed, announced it, or has the same storage.

    given: n1 follows n2. n2 and n3 have announced no cluster id. n4 is not listed, and has announced it in a
        PEER_LIST after its hello. All answer pings
    when: three more processes send a hello with the cluster id: one with n2's storage id, and two as n3 and
        n4 with different storage ids
    expect: n1 refuses all three, and still answers n2, n3 and n4
    why: a second process must not disconnect a server that matters at least as much to the cluster
    """
    scripted, n2, n3 = await follow_n2(env)
    n4 = env.peer("n4")
    await connect(scripted, n4, None)
    announce(n4, scripted.cluster_id)
    await n4.raft.ping()
    twins = [env.peer(peer.node_id) for peer in (n2, n3, n4)]
    twins[0].store_id = n2.store_id
    await asyncio.gather(
        *(expect_refused(scripted, twin, twin.hello(cluster_id=scripted.cluster_id)) for twin in twins)
    )
    for peer in (n2, n3, n4):
        await peer.raft.ping()
