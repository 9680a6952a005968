"""Cases for how a node announces its cluster id, and uses it to choose between peers with one node id.

See PEER-20, MEMBERS-15 and HELLO-12.
"""

import asyncio

from conformance.case import Harm, case
from conformance.cases.common.cluster_ids import announce_cluster_id, expect_announced, wait_for_pre_vote
from conformance.cases.common.formation import vote_in_formation
from conformance.cases.common.steps import expect_hello_refused, follow_n2, start_and_connect_n1, start_n1
from conformance.harness.connection import Connection
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster, decode_members
from conformance.outcome import ExpectationFailed


@case("D-84", "PEER-20", stricter="identity")
async def first_leader_announces_before_entry_1(env: CaseEnv) -> None:
    """The first leader announces the cluster id before it sends entry 1, on the same connection.

    given: n1 belongs to no cluster yet, so its hellos to n2 and n3 have no cluster id
    when: n2 and n3 elect n1 as the first leader
    expect: on each connection, a PEER_LIST with the cluster id of entry 1 comes before the first AppendEntries
    why: without the id, a server of another cluster could not tell that it must drop the request
    hint: announce the id on all connections as soon as you generate it, before sending anything else
    """
    scripted, _, _ = await start_and_connect_n1(env, eager=True)
    first = (await scripted.elect())["n2"]
    while not first["entries"]:
        first = await scripted.peers[0].requests.receive("APPEND_ENTRIES_REQ")
    scripted.cluster_id, _ = decode_members(first["entries"][0])
    expect_announced(scripted)


@case("D-85", "PEER-20", stricter="identity")
async def follower_announces_before_it_campaigns(env: CaseEnv) -> None:
    """A follower announces the cluster id of entry 1 on each connection before its first request there.

    given: n1 belongs to no cluster yet. n2 and n3 have connected to it. n1 can dial n2, but not n3
    when: n2 forms the cluster, which gives n1 the cluster id, and goes silent. n1 asks for pre-votes
    expect: on each connection, n1 sends a PEER_LIST with the cluster id before its first pre-vote request
    why: an announcement on another connection may arrive after the request
    hint: requests may also go on a connection that the other node dialed (PEER-13)
    """
    scripted, n2, n3 = await start_n1(env, eager=True)
    await scripted.meet(n2, back=True)
    await n3.dial(scripted.node.address, "n1")
    await scripted.form(n2)
    await wait_for_pre_vote(n2)
    await n3.raft.ping()
    expect_announced(scripted)


@case("D-87", "PEER-20", stricter="identity")
async def cluster_id_is_announced_after_a_late_hello(env: CaseEnv) -> None:
    """A node also announces its cluster id on connections that were mid-handshake when it learned the id.

    given: n1 belongs to no cluster yet. It has dialed n3 and sent a hello, and n3 has not answered
    when: n2 forms the cluster and goes silent. Then n3 answers the hello. n1 asks for pre-votes
    expect: on each connection, n1 sends a PEER_LIST with the cluster id before its first pre-vote request
    why: n3 would otherwise miss the id, which n1 learned after its hello and announced before n3 answered
    hint: put the cluster id into the first PEER_LIST of each connection
    """
    scripted, n2, n3 = await start_n1(env, eager=True)
    n3.answers_hello = False
    await scripted.meet()
    try:
        async with asyncio.timeout(env.timeout):
            while not any(each.lane in ("raft", "all") for each in n3.connections if each is not n3.raft):
                await n3.raft.ping()
    except TimeoutError:
        raise ExpectationFailed(f"n1 to dial n3 at {n3.address} (PEER-2)", "no hello") from None
    await scripted.form(n2)
    n3.answers_hello = True
    for connection in n3.connections:
        if connection is not n3.raft and connection.lane is not None:
            connection.send(n3.hello(connection.lane), n3.peers())
    await wait_for_pre_vote(n3)
    expect_announced(scripted)


async def connect_with_cluster_id(
    scripted: ScriptedCluster, peer: Peer, cluster_id: bytes | None
) -> Connection:
    """Dial the node under test from `peer` with `cluster_id` in the hello, and return the connection."""
    peer.cluster_id = cluster_id
    connection = await peer.dial(scripted.node.address, scripted.node.node_id)
    await connection.ping()
    return connection


@case("D-88", "HELLO-12", harm=Harm.LIVENESS)
async def cluster_id_decides_between_unlisted_servers(env: CaseEnv) -> None:
    """Of two unlisted processes with the same node id, a node prefers the one that has a cluster id.

    given: a process without a cluster id is connected to n1, under a node id that is not in n1's member list.
        This is tried once while the cluster is forming, and once while n1 follows n2
    when: a second process, with other storage, connects under the same node id and announces the cluster id. In
        a last round, such a process holds the node id n3, and the real member n3 connects without a cluster id
    expect: in all three rounds, n1 accepts the later connection and closes the earlier one
    why: n1's member list may be outdated, and the server with the cluster id may be the leader
    """
    scripted, n2, n3 = await start_n1(env)

    async def displace(node_id: str) -> None:
        earlier = await connect_with_cluster_id(scripted, env.peer(node_id), None)
        await connect_with_cluster_id(scripted, env.peer(node_id), scripted.cluster_id)
        await earlier.expect_closed(f"the connection of the {node_id} without a cluster id to be closed")

    await scripted.meet()
    await vote_in_formation(scripted)
    await displace("n4")
    scripted.term = 1
    await scripted.replicate(n2, (0, 0), [scripted.first_entry])
    await displace("n5")
    await n3.restart()
    n3.answers_hello = False  # n3 is down, so it must not answer when n1 redials
    unlisted = await connect_with_cluster_id(scripted, env.peer("n3"), scripted.cluster_id)
    n3.answers_hello = True
    await connect_with_cluster_id(scripted, n3, None)
    await unlisted.expect_closed("the connection of the n3 that is not listed to be closed")


@case("D-89", "HELLO-12", "HELLO-7", harm=Harm.LIVENESS)
async def cluster_id_does_not_evict_an_established_peer(env: CaseEnv) -> None:
    """A hello with the cluster id cannot evict a peer that is listed, announced it, or has the same storage.

    given: n1 follows n2. The members n2 and n3 have announced no cluster id. n4 is not a member, but has
        announced the cluster id in a PEER_LIST. All three are connected and answer pings
    when: three duplicate processes send a hello with the cluster id: one as n2 with n2's storage id, and two as
        n3 and n4 with new storage ids
    expect: n1 refuses the duplicates, and still answers the original n2, n3 and n4
    why: a second process must not disconnect a server that matters at least as much to the cluster
    """
    scripted, n2, n3 = await follow_n2(env)
    n4 = env.peer("n4")
    await connect_with_cluster_id(scripted, n4, None)
    announce_cluster_id(n4, scripted.cluster_id)
    await n4.raft.ping()
    twins = [env.peer(peer.node_id) for peer in (n2, n3, n4)]
    twins[0].store_id = n2.store_id
    await asyncio.gather(
        *(expect_hello_refused(scripted, twin, twin.hello(cluster_id=scripted.cluster_id)) for twin in twins)
    )
    for peer in (n2, n3, n4):
        await peer.raft.ping()
