"""Cases for a node that serves light clients (CLIENT-3 to CLIENT-5, SESSION-9, LEASE-5)."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any

from conformance.case import Harm, case
from conformance.cases.leases import ID, expect_change, require_leases
from conformance.cases.requests import ask_log, open_session
from conformance.cases.steps import acknowledge_all, alone, follow_n2, lead
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import Client
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.outcome import ExpectationFailed
from conformance.wire.header import value_of
from conformance.wire.message import message
from conformance.wire.value import Dataclass, pack


async def light_client(env: CaseEnv, scripted: ScriptedCluster, name: str = "web", address: str = "") -> Client:
    """Connects a new process with this node id in its hello. Its name in the trace is always web."""
    peer, node = env.peer("web", member=False), scripted.node
    connection = await peer.connect(node.address, node.node_id)
    connection.opened(peer.node_id, node.node_id, "actor")
    connection.send(replace(peer.hello("actor", address=address or "0.0.0.0:9", light=True), name=name))
    (await connection.receive("PEER_LIST.hello")).expect(light=True)
    return Client(peer, connection)


def relayed(kind: str, actor: str, value: object = None) -> dict[str, Any]:
    """A message for `$actors` that finds the actor by its name."""
    fields = {"kind": kind, "actor": actor, "node": None, "message": pack(value)}
    return {"op": "relay", **fields, "context": None, "timeout_ms": None}


def expect_fields(answer: Any, rule: str, **wanted: object) -> None:
    """Raises `ExpectationFailed` unless the answer is a map with these fields."""
    match answer:
        case {**fields} if all(name in fields and fields[name] == value for name, value in wanted.items()):
            pass
        case _:
            raise ExpectationFailed(f"an answer with {wanted!r} ({rule})", repr(answer))


@case("Q-50", "CLIENT-3", harm=Harm.PROTOCOL, capabilities=("light",))
async def light_clients_are_no_peers(env: CaseEnv) -> None:
    """A node serves light clients with any node id, and keeps them out of the mesh.

    given: n1 follows n2
    when: light clients connect as web, web, n1 and n2. Each has an address that listens, and lists a peer
        there. Then n4 connects, and n1 dials it
    expect: light true in each answer, and replies for all four and for n2; no connection to that address, and
        no peer list with it
    why: the workers of a web server share a name, and must not connect to each other
    """
    scripted, n2, _ = await follow_n2(env)
    hidden, late = env.peer("hidden", member=False), env.peer("n4")
    address = await hidden.listen()
    clients = [await light_client(env, scripted, name, address) for name in ("web", "web", "n1", "n2")]
    for client in clients:
        client.connection.send(client.peer.peers(("hidden", address)))
        await client.value("$echo", 1)
        await client.connection.ping()
    await n2.raft.ping()
    await scripted.join(late)
    await late.raft.ping()
    if hidden.connections:
        raise ExpectationFailed(f"no connection to {address}, which only light clients have named", "one")
    for received in (*late.raft.inbox.all, *late.requests.all, *n2.raft.inbox.all, *n2.requests.all):
        if received.kind == "PEER_LIST.peers" and any(at == address for _, at in received["peers"]):
            raise received.failure("no peer list with the address of a light client", address, "peers")


@case("Q-51", "CLIENT-4", harm=Harm.LIVENESS, capabilities=("light",))
async def light_client_learns_of_each_leader(env: CaseEnv) -> None:
    """A light client is told the members, the cluster id and the leader, also after an election.

    given: n1 follows n2, and an ordinary client is connected
    when: a light client connects. Then n3 leads in the next term
    expect: a peer list with n2, n3, the cluster id and the leader n2; then one with the leader n3
    why: the client has no other way to find the leader
    """
    scripted, n2, n3 = await follow_n2(env, commit=1)
    await scripted.client()
    connection = (await light_client(env, scripted)).connection
    members = [(peer.node_id, peer.address) for peer in (n2, n3)]
    for leader in (n2, n3):
        await scripted.replicate(leader, (1, 1), [], commit=1)
        told = await connection.receive("PEER_LIST.peers", leader=leader.node_id)
        if sorted(told.expect(cluster_id=scripted.cluster_id)["peers"]) != members:
            raise told.failure(f"the other members, {members}", repr(told["peers"]), "peers")
        scripted.term += 1


@case("Q-52", "CLIENT-5", harm=Harm.PROTOCOL, capabilities=("light", "actors"))
async def relay_reaches_actors_of_the_node(env: CaseEnv) -> None:
    """A light client asks, watches and sends to the actors of its node through `$actors`.

    given: n1 leads a cluster of one, and has the probe p
    when: a light client asks $echo, and $sleep for -1 seconds. It watches p, and sends it stop
    expect: the encoded reply; ACTOR_FAILED; the encoded nil for the send, and stopped for the watch
    why: a light client reaches ordinary actors only in this way
    """
    scripted, other = await alone(env)
    await other.value("$actors", {"op": "spawn", "class": "probe", "name": "p", "arguments": {}})
    client = await light_client(env, scripted)
    for request, wanted in (
        (relayed("ask", "$echo", [1, "x"]), {"value": pack([1, "x"])}),
        (relayed("ask", "$sleep", -1), {"code": "ACTOR_FAILED"}),
    ):
        expect_fields(await client.value("$actors", request), "CLIENT-5", node="n1", **wanted)
    watch = client.send_ask("$actors", relayed("watch", "p"))
    await client.connection.ping()
    client.connection.inbox.expect_none("ASK_RES", id=watch)
    sent = await other.value("$actors", relayed("send", "p", {"op": "stop"}))
    expect_fields(sent, "CLIENT-5", node="n1", value=pack(None))
    match (ended := await client.connection.receive("ASK_RES", id=watch)).get("value"):
        case {"node": "n1", "value": bytes(data)} if value_of(data)[:1] == ["stopped"]:
            pass
        case answer:
            raise ended.failure("the node n1, and the encoded [stopped, text]", repr(answer))


@case("Q-53", "CLIENT-5", harm=Harm.PROTOCOL, capabilities=("light",))
async def relay_passes_messages_on_in_their_order(env: CaseEnv) -> None:
    """A member passes messages for an actor of another node on, in their order and without decoding them.

    given: n1 follows n2, and n2 has the actor shop
    when: a light client asks shop three times, with a type that n1 does not know
    expect: n2 gets the three requests in their order, with node n2; the client gets the answers of n2
    why: a member need not have the types of all actors
    """
    scripted, n2, _ = await follow_n2(env)
    await n2.dialled()
    client = await light_client(env, scripted)
    requests = [relayed("ask", "shop", Dataclass("shop:Pay", {"amount": amount})) for amount in range(3)]
    ids = [client.send_ask("$actors", request) for request in requests]
    for id, request in zip(ids, requests, strict=True):
        while (asked := await n2.requests.receive("LOOKUP_REQ", "ASK_REQ")).kind == "LOOKUP_REQ":
            asked.connection.send(message("LOOKUP_RES", asked.message.name, id=asked["id"], found=True))
        expect_fields(asked["message"], "CLIENT-5", **request | {"node": "n2"})
        answer = {"node": "n2", "value": request["message"]}
        asked.connection.send(message("ASK_RES", asked.message.name, id=asked["id"], value=answer))
        (await client.connection.receive("ASK_RES", id=id)).expect(value=answer)


@case("Q-54", "SESSION-9", capabilities=("light", "replicas", "introspect"))
async def request_without_a_session_is_a_query(env: CaseEnv) -> None:
    """A request for `$replicas` with the session 0 is a query: it waits for a read index, and appends nothing.

    given: n1 leads, and has no class of replicated actors
    when: a light client sends a query while n2 and n3 do not answer. Then they answer again
    expect: no response at first; then failed with $ActorNotFoundError and the index of the last entry
    why: a leader that is cut off would answer from an old state
    """
    scripted, n2, _ = await lead(env)
    client = await light_client(env, scripted)
    last = (await scripted.status())["last_log_index"]
    for peer in scripted.peers:
        peer.acks_heartbeats = False
    query = [7, None, "$replicas", 0, 0, 0, 0, pack(["event/x", pack(1), None])]
    client.connection.send(message("REQUESTS", "", requests=pack([query])))
    await client.connection.ping()
    n2.requests.skip()
    await n2.requests.receive("APPEND_ENTRIES_REQ")
    await client.connection.ping()
    client.connection.inbox.expect_none("RESPONSES")
    acknowledge_all(scripted)
    for peer in scripted.peers:
        peer.acks_heartbeats = True
    match value_of((received := await client.connection.receive("RESPONSES"))["responses"]):
        case [[7, index, "failed", bytes(data)]] if index == last and data.startswith(b"$ActorNotFoundError"):
            await scripted.expect_status(last_log_index=last)
        case responses:
            raise received.failure(f"the index {last} and failed with $ActorNotFoundError", repr(responses))


async def watch_lease(client: Client, holder: str | None) -> dict[str, Any]:
    """Asks for the lease "job" until it may be taken or has another holder."""
    end = time.monotonic() + client.peer.timeout
    while True:
        answer = await ask_log(client, {"op": "watch", "name": "job", "holder": holder})
        if answer != {"revision": None, "holder": holder} or time.monotonic() > end:
            return answer


@case("Q-55", "LEASE-5", capabilities=("light", "sessions"))
async def member_measures_a_lease_for_a_light_client(env: CaseEnv) -> None:
    """A watch tells the holder of a lease, and its revision only when the lease may be taken.

    given: n1 leads a cluster of one
    when: a light client watches a lease while it is free, while a holds it for an hour, and after b has
        taken it for 400 ms
    expect: revision 0 and no holder; no revision and a; the revision of the take and b, after 500 ms or more
    why: the client takes the lease when it gets a revision, and b must have ended by then
    """
    scripted, other = await alone(env)
    await require_leases(other.connection)
    client = await light_client(env, scripted)
    session = await open_session(client)
    expect_fields(await watch_lease(client, None), "LEASE-5", revision=0, holder=None)
    token = await expect_change(session, 1, True, "take", "job", 0, "a", ID, ID, 3_600_000)
    expect_fields(await watch_lease(client, None), "LEASE-5", revision=None, holder="a")
    start = time.monotonic()
    token = await expect_change(session, 2, True, "take", "job", token, "b", ID, ID, 400)
    expect_fields(await watch_lease(client, "b"), "LEASE-5", revision=token, holder="b")
    if (seconds := time.monotonic() - start) < 0.495:  # the node's clock may count in milliseconds
        raise ExpectationFailed("the revision after 5/4 of 400 ms (LEASE-5)", f"after {seconds * 1000:.0f} ms")
