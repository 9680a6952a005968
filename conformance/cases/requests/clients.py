"""Cases for serving clients, which send `light: true` in their hello (CLIENT-3, CLIENT-4)."""

from dataclasses import replace

from conformance.case import Harm, case
from conformance.cases.common.steps import expect_hello_refused, follow_n2
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import Client
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.outcome import ExpectationFailed
from conformance.wire.batch import REQUESTS_VERSION


async def connect_light_client(
    env: CaseEnv, scripted: ScriptedCluster, name: str = "web", address: str = ""
) -> Client:
    """Connect a client whose hello has `light: true`, the node id `name` and the advertised `address`.

    The trace calls every such client "web", whatever node id it claims.
    """
    peer = env.peer("web", member=False)
    node = scripted.node
    connection = await peer.connect(node.address, node.node_id)
    connection.opened(peer.node_id, node.node_id, "actor")
    hello = peer.hello("actor", address=address or "0.0.0.0:9", light=True, requests=REQUESTS_VERSION)
    connection.send(replace(hello, name=name))
    (await connection.receive("PEER_LIST.hello")).expect(light=True, requests=REQUESTS_VERSION)
    return Client(peer, connection)


@case("Q-50", "CLIENT-3", harm=Harm.PROTOCOL, capabilities=("light",))
async def light_clients_stay_out_of_the_mesh(env: CaseEnv) -> None:
    """A node serves clients with any node id, and keeps them out of the mesh.

    given: n1 follows n2
    when: clients (light true) connect as web, web, n1 and n2. Each advertises a listening address and lists
        a peer there. Then n4 connects, and n1 dials it
    expect: light true in each answer, and replies for all four and for n2; no connection to that address, and
        no peer list with it
    why: the workers of a web server share a name, and must not connect to each other
    """
    scripted, n2, _ = await follow_n2(env)
    hidden = env.peer("hidden", member=False)
    late = env.peer("n4")
    address = await hidden.listen()
    clients = [await connect_light_client(env, scripted, name, address) for name in ("web", "web", "n1", "n2")]
    for client in clients:
        client.connection.send(client.peer.peers(("hidden", address)))
        await client.value("$echo", 1)
        await client.connection.ping()
    await n2.raft.ping()
    await scripted.join(late)
    await late.raft.ping()
    if hidden.connections:
        raise ExpectationFailed(
            f"no connection to {address}, which only clients have advertised", "a connection"
        )
    for received in (*late.raft.inbox.all, *late.requests.all, *n2.raft.inbox.all, *n2.requests.all):
        if received.kind == "PEER_LIST.peers" and any(at == address for _, at in received["peers"]):
            raise received.failure("no peer list with the address of a client", address, "peers")


@case("Q-51", "CLIENT-4", harm=Harm.LIVENESS, capabilities=("light",))
async def light_client_learns_of_each_leader(env: CaseEnv) -> None:
    """A node tells clients the members, cluster id and leader, and updates them after an election.

    given: n1 follows n2, and a non-member node is connected
    when: a client connects. Then n3 leads in the next term
    expect: a peer list with n2, n3, the cluster id and the leader n2; then one with the leader n3
    why: the client has no other way to find the leader
    """
    scripted, n2, n3 = await follow_n2(env, commit=1)
    await scripted.client()
    connection = (await connect_light_client(env, scripted)).connection
    members = [(peer.node_id, peer.address) for peer in (n2, n3)]
    for leader in (n2, n3):
        await scripted.replicate(leader, (1, 1), [], commit=1)
        peer_list = await connection.receive("PEER_LIST.peers", leader=leader.node_id)
        if sorted(peer_list.expect(cluster_id=scripted.cluster_id)["peers"]) != members:
            raise peer_list.failure(f"the other members, {members}", repr(peer_list["peers"]), "peers")
        scripted.term += 1


@case("Q-56", "CLIENT-3", harm=Harm.PROTOCOL, capabilities=("light",))
async def light_client_with_another_request_version_is_refused(env: CaseEnv) -> None:
    """A node rejects a client that uses a different version of the request protocol.

    given: n1 follows n2
    when: a client (light true) sends a hello without the requests field, then with requests 4 and 6
    expect: VERSION_MISMATCH, and the connection is closed
    why: the client would otherwise wait for responses that never come
    """
    scripted, _, _ = await follow_n2(env)
    web = env.peer("web", member=False)
    for version in (None, REQUESTS_VERSION - 1, REQUESTS_VERSION + 1):
        hello = web.hello("actor", light=True, requests=version)
        await expect_hello_refused(scripted, web, hello, code="VERSION_MISMATCH")
