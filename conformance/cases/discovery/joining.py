"""Cases for who gets into a cluster, and for when a new server forms none (HELLO-19, HELLO-20, FORM-16)."""

import asyncio
from typing import Final

from conformance.case import Harm, case
from conformance.cases.common.steps import expect_follower, expect_hello_refused, follow_n2, start_n1
from conformance.harness.env import CaseEnv
from conformance.harness.node.prerequisites import own_address
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import CAMPAIGN_REQUESTS, LEADER_MS, ScriptedCluster
from conformance.levels import Level
from conformance.outcome import ExpectationFailed
from conformance.wire.message import Entry, Server, encode_configuration

OTHER_ID: Final = b"another cluster!"
FORGETTING_SECONDS: Final = 3.0
"""How long a server that has disconnected still counts in a list of initial voters (FORM-4)."""


@case("D-90", "HELLO-19", level=Level.STRICT, harm=Harm.SECURITY, tools=("second address",))
async def unknown_host_is_refused(env: CaseEnv) -> None:
    """Without TLS, a member refuses a host that it does not know, unless one of its members dials from there.

    given: n1 follows n2, and all its peers are on loopback
    when: from another address of this machine, a non-member and a member n9 with the cluster id send a hello.
        So does a process with n3's node id and another storage id. Then n3 itself dials from that address
    expect: n1 refuses the first three with UNKNOWN_HOST, still follows n2, and accepts n3
    why: any host that reaches the port could read and change all data. But a member's address may change
    hint: a peer is on another machine unless its address is loopback, or that of your end of the connection
    """
    scripted, _, n3 = await follow_n2(env, commit=1)
    scripted.announce()
    await n3.restart()
    n3.answers_hello = False  # n3 is down, so its node id is free
    client = env.peer("x1", member=False)
    members = [env.peer("n9"), env.peer("n3")]
    for peer in members:
        peer.cluster_id = scripted.cluster_id
    for peer in (client, *members):
        peer.source = own_address()
        await expect_hello_refused(scripted, peer, peer.hello(), code="UNKNOWN_HOST")
    await expect_follower(scripted)
    n3.source = own_address()
    await scripted.meet(n3)
    await n3.raft.ping()


@case("D-91", "HELLO-20", level=Level.STRICT)
async def fresh_server_refuses_a_cluster_that_dials_it(env: CaseEnv) -> None:
    """A fresh server without seeds refuses the nodes of an existing cluster.

    given: n1 is fresh, and has a data directory and no seeds
    when: n2 sends a hello with a cluster id, the non-member x1 one with client_of, and n3 one with neither
    expect: n1 refuses n2 and x1 with UNKNOWN_CLUSTER, and accepts n3
    why: a cluster would take in a new cluster's node at a reused address, and commit that node's writes
    """
    scripted, n2, n3 = await start_n1(env)
    await expect_hello_refused(scripted, n2, n2.hello(cluster_id=OTHER_ID), code="UNKNOWN_CLUSTER")
    client = env.peer("x1", member=False)
    await expect_hello_refused(scripted, client, client.hello(client_of=OTHER_ID), code="UNKNOWN_CLUSTER")
    await scripted.meet(n3)


@case("D-92", "HELLO-20", level=Level.STRICT)
async def fresh_server_joins_the_cluster_of_its_seed(env: CaseEnv) -> None:
    """A fresh server joins the cluster that its seed leads to, and no other.

    given: n1 is fresh. It has dialed its seed n4, which is a member of the cluster A
    when: n3, of the cluster B, sends a hello. Then n2, which leads A, sends a hello and its log
    expect: n1 refuses n3 with UNKNOWN_CLUSTER, and accepts n2 and its log
    why: the seeds say which cluster the operator means, but its leader need not be one of them
    """
    seed = env.peer("n4")
    seed.cluster_id = cluster_id = env.rng.randbytes(16)
    scripted = await env.scripted(launch=env.launch(seeds=[await seed.listen()]))
    scripted.cluster_id = cluster_id
    n2, n3 = scripted.peers
    await seed.dialled()
    await expect_hello_refused(scripted, n3, n3.hello(cluster_id=OTHER_ID), code="UNKNOWN_CLUSTER")
    n2.cluster_id = cluster_id
    await scripted.meet(n2)
    scripted.term = 1
    voters = (n2.server, seed.server, Server("n5", bytes(16)))
    first = Entry(1, "members", encode_configuration(cluster_id, voters))
    await scripted.replicate(n2, (0, 0), [first], commit=1)


async def _expect_no_formation(env: CaseEnv, scripted: ScriptedCluster, seconds: float) -> None:
    """Require that the node under test, which has met n2 and n3, neither campaigns nor grants a pre-vote.

    The check is made once `seconds` and then the node's longest election timeout have passed.
    """
    n2 = scripted.peers[0]
    await asyncio.sleep(seconds + 2 * env.scaled(LEADER_MS / 1000))
    n2.request(n2.request_vote(0, (0, 0), scripted.members, formation=True, pre=True))
    for _ in range(3):  # the node may drop the request, so there is no response to wait for
        await n2.raft.ping()
    n2.raft.inbox.expect_none("PRE_VOTE_RESPONSE", vote_granted=True)
    for peer in scripted.peers:
        peer.requests.expect_none(*CAMPAIGN_REQUESTS)


async def _expect_formation(scripted: ScriptedCluster) -> None:
    """Require that the node under test campaigns to form a cluster with n2 and n3."""
    asked = await scripted.peers[0].requests.receive("PRE_VOTE_REQUEST")
    asked.expect(formation=True, members=scripted.members)


@case("D-93", "FORM-16", level=Level.STRICT, takes=2)
async def silent_seed_blocks_formation(env: CaseEnv) -> None:
    """A fresh server forms no cluster until all its seeds have answered.

    given: n1 is fresh, with an election timeout of 400 ms. n2 and n3 are connected. n1's seed x1 does not
        answer its hello
    when: n2 asks for a pre-vote for n1, n2 and n3. Later, x1 answers as a non-member without a cluster
    expect: n1 neither grants the pre-vote nor campaigns until x1 has answered, and then it campaigns
    why: the seed may be a member of the cluster that n1, n2 and n3 were meant to join
    """
    seed = env.peer("x1", member=False)
    seed.answers_hello = False
    launch = env.launch(election_ms=round(env.scaled(LEADER_MS)), seeds=[await seed.listen()])
    scripted = await env.scripted(launch=launch)
    await scripted.meet(back=True)
    await _expect_no_formation(env, scripted, 1.0)
    seed.answers_hello = True
    await seed.drop_connections()
    await seed.dialled("any")
    await _expect_formation(scripted)


async def _introduce_and_leave(scripted: ScriptedCluster, peer: Peer) -> None:
    """Send a hello from `peer`, wait until the node under test accepts or refuses it, and disconnect."""
    await peer.listen()
    connection = await peer.connect(scripted.node.address, scripted.node.node_id)
    connection.send(peer.hello())
    try:
        await connection.receive("PEER_LIST.hello", "ERROR")
    except ExpectationFailed as failure:
        if not failure.is_cut_off:
            raise
    await peer.close()


@case("D-94", "FORM-16", level=Level.STRICT, takes=12)
async def old_member_blocks_formation(env: CaseEnv) -> None:
    """A fresh server that has met a member of an existing cluster forms none, even after `kill -9`.

    given: n1 is fresh, with an election timeout of 400 ms. n4 has sent it a hello with a cluster id, and exited
    when: n2 and n3 connect, and more than three seconds pass. n1 is killed and restarted, and they connect
        again. Finally, n4 sends a hello with an empty disk and no cluster id, and exits
    expect: n1 neither grants a pre-vote nor campaigns until n4 has returned empty, and then it campaigns
    why: n1, n2 and n3 may be members that have lost their disks. They would form a second cluster
    hint: store whom you have met in the data directory, and use no timeout
    """
    scripted, _, _ = await start_n1(env, eager=True)
    old = env.peer("n4")
    old.cluster_id = OTHER_ID
    await _introduce_and_leave(scripted, old)
    await scripted.meet(back=True)
    await _expect_no_formation(env, scripted, FORGETTING_SECONDS + 1.0)

    # `scripted.restart` would require the same storage id, which a server that has not voted need not keep.
    await scripted.node.kill()
    for peer in scripted.peers:
        await peer.restart()
    await scripted.node.start()
    await scripted.meet(back=True)
    await _expect_no_formation(env, scripted, 1.0)

    await _introduce_and_leave(scripted, env.peer("n4"))
    await _expect_formation(scripted)
