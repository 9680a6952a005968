"""Cases for discovery: seeds, peer lists and addresses, and the use of connections (PEER-1 … PEER-9)."""

import asyncio
import socket

from conformance._protocol import PROTOCOL_VERSION
from conformance.case import Harm, case
from conformance.cases.common.steps import (
    follow_n2,
    listed_addresses,
    start_as_leader,
    start_n1,
    start_with_client,
)
from conformance.harness.connection import stop_listening
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.levels import Level
from conformance.outcome import ExpectationFailed
from conformance.wire.frame import FrameReader
from conformance.wire.message import decode, encode, message


def bound_socket() -> socket.socket:
    """Return a socket bound to a free loopback port. On Linux, it refuses connections until it listens."""
    sock = socket.socket()
    sock.bind(("127.0.0.1", 0))
    return sock


@case("D-01", "LAUNCH-3", "HELLO-1", "PEER-1", "PEER-7", harm=Harm.PROTOCOL)
async def advertised_address_is_announced(env: CaseEnv) -> None:
    """A node announces its advertised address, both on connections that it accepts and on those that it dials.

    given: n1 advertises an address other than the one it is bound to
    when: n2 dials it with the lane `all`, and n1 dials n2
    expect: on both connections a hello with the advertised address, and then a PEER_LIST. n1's hello echoes the
        lane, and never announces the bound address
    why: behind a proxy or in a container, others cannot reach the bound address
    """
    with bound_socket() as sock:
        host, port = sock.getsockname()
        advertised = f"{host}:{port}"
        scripted = await env.scripted(launch=env.launch(advertise=advertised))
        n2, _ = scripted.peers
        await n2.listen()
        connection = await n2.dial(scripted.node.address, "n1", "all")
        assert connection.hello is not None
        connection.hello.expect(
            address=advertised, lane="all", version=PROTOCOL_VERSION, cluster="casty", expected_size=3
        )
        await n2.dialled()
        back = n2.connections[-1].hello
        assert back is not None
        back.expect(address=advertised)
        for received in (
            await connection.receive("PEER_LIST.peers"),
            await n2.requests.receive("PEER_LIST.peers"),
        ):
            if scripted.node.address in listed_addresses(received).values():
                raise received.failure(
                    f"only the advertised address {advertised}", "the bound address", "peers"
                )


@case("D-02", "PEER-1", "PEER-2", harm=Harm.LIVENESS)
async def known_peers_are_announced_and_dialled(env: CaseEnv) -> None:
    """A node tells a new peer about the others, and dials both the peer and the nodes it reports.

    given: n1 knows n2
    when: n3 sends a hello, and a peer list with n4
    expect: n1 sends n3 a PEER_LIST with n2 and its address, and dials n3 and n4
    why: a node is configured with a few seed addresses, and must discover all other nodes through them
    """
    scripted, n2, n3 = await start_n1(env)
    n4 = env.peer("n4")
    await scripted.meet(n2, back=True)
    await n3.listen()
    await n4.listen()
    connection = await n3.dial(scripted.node.address, "n1")
    received = await connection.receive("PEER_LIST.peers")
    if listed_addresses(received).get("n2") != n2.address:
        raise received.failure(f"a list with n2 at {n2.address}", f"{listed_addresses(received)}", "peers")
    connection.send(n3.peers(("n4", n4.address), ("n3", n3.address)))
    await n3.dialled()
    await n4.dialled()


@case("D-05", "PEER-5", "PEER-1", "ERROR-3", harm=Harm.LIVENESS)
async def wrong_addresses_do_not_delay_raft(env: CaseEnv) -> None:
    """A list of ten thousand unreachable or malformed addresses does not delay Raft.

    given: n1 follows n2
    when: n3 sends a peer list with ten thousand nodes, and another with a thousand more. n2 sends heartbeats
        during the next second. n4 sends a hello
    expect: n1 answers twenty heartbeats, each within a second, passes none of these nodes on to n4, and dials
        n4
    why: a wrong or hostile list must not cost the cluster its leader, and must not spread
    """
    # The suite encodes the lists before the node starts, and checks them after it exits. On a busy machine each
    # step takes seconds, during which the suite could neither read responses nor answer pings.
    env.defer_check()
    invented = [(f"x{at}", f"127.{at // 250}.{at % 250}.7:9") for at in range(9_990)]
    wrong = ["", "nowhere", "h:0", "h:65536", ":1", "[::1]", "a b:1", "127.0.0.1:-1", "h:1x", "\0:1"]
    malformed = [(f"y{at}", text) for at, text in enumerate(wrong)]
    more = [(f"z{at}", f"127.99.{at // 250}.{at % 250}:9") for at in range(1000)]
    lists = [encode(message("PEER_LIST.peers", "n3", peers=peers)) for peers in (malformed + invented, more)]
    scripted, n2, n3 = await follow_n2(env)
    client = await scripted.client()
    n3.raft.send(*lists)
    for _ in range(20):
        (await n2.ask(n2.append(1, (1, 1)), seconds=env.scaled(1.0))).expect(success=True)
        await client.sleep(0.05)
    n4 = env.peer("n4")
    await n4.listen()
    received = await (await n4.dial(scripted.node.address, "n1")).receive("PEER_LIST.peers")
    if passed_on := [node_id for node_id in listed_addresses(received) if node_id.startswith(("x", "y", "z"))]:
        raise received.failure("none of the nodes that n3 listed", f"{len(passed_on)} of them", "peers")
    await n4.dialled()


@case("D-81", "PEER-5", "PEER-2", harm=Harm.LIVENESS)
async def malformed_address_does_not_hide_valid_ones(env: CaseEnv) -> None:
    """A node ignores a malformed address in a peer list, and uses the others.

    given: n1 follows n2
    when: n3 sends a peer list with n4 between two nodes with malformed addresses
    expect: n1 dials n4
    why: one wrong address must not hide the rest of the cluster
    """
    _, _, n3 = await follow_n2(env)
    n4 = env.peer("n4")
    n3.raft.send(n3.peers(("x", "nowhere"), ("n4", await n4.listen()), ("y", "h:65536")))
    await n4.dialled("any")


@case("D-06", "PEER-2", harm=Harm.LIVENESS, tools=("refusing port",))
async def seed_that_is_down_is_dialled_again(env: CaseEnv) -> None:
    """A node keeps dialing its seeds until they are up.

    given: the only seed of n1 refuses connections
    when: the seed begins to listen after a second
    expect: n1 dials it and sends a hello
    why: nodes start in any order
    """
    sock = bound_socket()
    env.closing.callback(sock.close)
    host, port = sock.getsockname()
    seed = env.peer("n2")
    scripted = await env.scripted(launch=env.launch(seeds=[f"{host}:{port}"]))
    await (await scripted.client()).sleep(1.0)
    await seed.listen(sock)
    await seed.dialled()


@case("D-07", "PEER-2", "PEER-4", harm=Harm.LIVENESS)
async def moved_peer_is_dialled_at_its_new_address(env: CaseEnv) -> None:
    """A node dials a peer at the address of its latest hello.

    given: n1 has dialed n2
    when: n2 exits, and sends a hello again with a new address. n3 reports the old address
    expect: n1 dials the new address, and reports it to n4
    why: a node's address can change whenever its container is replaced
    """
    scripted, n2, n3 = await start_n1(env)
    await scripted.meet(n2, n3, back=True)
    old = n2.address
    await n2.close()
    await n2.restart()
    await n2.listen()
    await n2.dial(scripted.node.address, "n1")
    await n2.dialled()
    n3.raft.send(n3.peers(("n2", old)))
    await n3.raft.ping()
    connection = await env.peer("n4").dial(scripted.node.address, "n1")
    received = await connection.receive("PEER_LIST.peers")
    if listed_addresses(received).get("n2") != n2.address:
        raise received.failure(f"n2 at {n2.address}", f"at {listed_addresses(received).get('n2')}", "peers")


@case("D-78", "PEER-4", "PEER-1", "PEER-2", harm=Harm.LIVENESS, tools=("refusing port",))
async def absent_peer_is_dialled_at_its_own_address(env: CaseEnv) -> None:
    """A node redials an offline peer at the address from its hello, even if others report a different one.

    given: n1 has dialed n2 at the address of its hello. n2 has exited, and n4 gets no PEER_LIST with n2 any
        more
    when: n3 reports n2 at an address that refuses connections; then n2 listens at its own address again
    expect: n1 dials n2 there
    why: n3 may have heard of an older address. A wrong one would keep n2 away until it dials n1 itself
    """
    wrong = bound_socket()
    first, again = _twin_sockets()
    for sock in (again, wrong):
        env.closing.callback(sock.close)
    scripted, n2, n3 = await start_n1(env)
    await n2.listen(first)
    await scripted.meet(n2, n3, back=True)
    await n2.close()
    await n2.restart()
    await _wait_until_unlisted(env, scripted, "n2")
    host, port = wrong.getsockname()
    n3.raft.send(n3.peers(("n2", f"{host}:{port}")))
    await n3.raft.ping()
    await n2.listen(again)
    await n2.dialled()


@case("D-80", "PEER-18", level=Level.STRICT, harm=Harm.LIVENESS, tools=("refusing port",))
async def absent_member_is_dialled_while_another_process_has_its_id(env: CaseEnv) -> None:
    """A node redials an offline member even while another process is connected under the same node id.

    given: n1 follows n2. The listed member n3 has exited, and another process, with its own storage, is
        connected as n3 in both directions
    when: the listed n3 accepts connections at its old address again. It does not connect to n1 itself
    expect: n1 dials it
    why: n3 may be connected with another process that has the id of n1. If neither dialed, the two would
        never elect a leader
    """
    first, again = _twin_sockets()
    env.closing.callback(again.close)
    scripted, n2, n3 = await start_n1(env)
    await n3.listen(first)
    await scripted.meet(back=True)
    await scripted.form(n2)
    await n3.close()
    await n3.restart()
    await scripted.meet(env.peer("n3"), back=True)
    await n3.listen(again)
    await n3.dialled()


def _twin_sockets() -> tuple[socket.socket, socket.socket]:
    """Return two sockets bound to one loopback port, so that a peer can stop listening and resume there."""
    one = socket.socket()
    other = socket.socket()
    for sock in (one, other):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    one.bind(("127.0.0.1", 0))
    other.bind(one.getsockname())
    return one, other


async def _wait_until_unlisted(env: CaseEnv, scripted: ScriptedCluster, node_id: str) -> None:
    """Wait until the node under test omits `node_id` from the peer list that it sends to new peers."""
    n4 = env.peer("n4")
    try:
        async with asyncio.timeout(env.timeout):
            while True:
                connection = await n4.dial(scripted.node.address, "n1")
                if node_id not in listed_addresses(await connection.receive("PEER_LIST.peers")):
                    return
    except TimeoutError:
        wanted = f"a PEER_LIST without {node_id}, which has exited and is not a member (PEER-1)"
        raise ExpectationFailed(wanted, f"it is still listed after {env.timeout:.1f} s") from None


@case("D-44", "PEER-4", harm=Harm.LIVENESS)
async def wildcard_host_means_the_senders_host(env: CaseEnv) -> None:
    """If a hello advertises 0.0.0.0 or [::], the node uses the connection's source address instead.

    given: n1 is running
    when: n2 and n3 send a hello from 127.0.0.1 with their ports, n2 with the host 0.0.0.0 and n3 with [::],
        on both connections
    expect: n1 dials both at 127.0.0.1 and their ports, and reports these addresses to n4
    why: a server that listens on all interfaces does not know its address
    """
    scripted = await env.scripted()
    env.setup.end()
    wanted: dict[str, str] = {}
    for peer, host in zip(scripted.peers, ("0.0.0.0", "[::]"), strict=True):
        wanted[peer.node_id] = await peer.listen()
        peer.address = host + wanted[peer.node_id].removeprefix("127.0.0.1")
        await peer.dial(scripted.node.address, "n1")
        await peer.dialled()
    received = await (await env.peer("n4").dial(scripted.node.address, "n1")).receive("PEER_LIST.peers")
    if (got := listed_addresses(received)) != got | wanted:
        raise received.failure(f"the addresses {wanted}", f"{got}", "peers")


@case("D-46", "PEER-3", "HELLO-6", harm=Harm.LIVENESS)
async def node_never_dials_itself(env: CaseEnv) -> None:
    """A node never dials its own node id or address, even if peers list them.

    given: n1 has its own advertised address as a seed
    when: n2 sends a peer list with n1 at another address, and with n3 and n4. At the address of n4, each hello
        is answered with ERROR SELF_CONNECTION. A second passes
    expect: n1 dials n3. It gives up on n4 or retries with backoff, and never dials the addresses that n2 listed
        as n1's own
    why: a node that is its own peer counts itself twice. Behind a proxy, only the ERROR reveals the loop
    """
    own = env.peer("decoy-1")
    other = env.peer("decoy-2")
    await own.listen()
    await other.listen()
    lanes: list[str] = []
    mirror = await _start_self_connection_server(env, lanes)
    scripted = await env.scripted(launch=env.launch(advertise=own.address, seeds=[own.address]))
    n2, n3 = scripted.peers
    await scripted.meet(n2, back=True)
    await n3.listen()
    n2.raft.send(n2.peers(("n1", other.address), ("n1", own.address), ("n3", n3.address), ("n4", mirror)))
    await n3.dialled()
    await (await scripted.client()).sleep(1.0)
    if any(lanes.count(lane) > 10 for lane in set(lanes)):  # with backoff, ten retries take over 20 s
        raise ExpectationFailed("backoff at an address that answered SELF_CONNECTION", f"{len(lanes)} hellos")
    for decoy in (own, other):
        if decoy.connections:
            raise ExpectationFailed("no connection to an address that n2 listed as n1's own", "a connection")


async def _start_self_connection_server(env: CaseEnv, lanes: list[str]) -> str:
    """Start a server that answers every hello with ERROR SELF_CONNECTION, and return its address.

    The lane of each hello is appended to `lanes`.
    """
    error = encode(message("ERROR", "", code="SELF_CONNECTION", rule="HELLO-6", text="you dialled yourself"))

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        frames = FrameReader()
        while (hello := frames.next_frame()) is None:
            if not (data := await reader.read(4096)):
                break
            frames.feed(data)
        if hello is not None:
            lanes.append(decode(hello)["lane"])
        writer.write(error.encode())
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    env.closing.push_async_callback(stop_listening, server)
    host, port = server.sockets[0].getsockname()
    return f"{host}:{port}"


@case("D-50", "PEER-2", "PEER-4", harm=Harm.LIVENESS)
async def one_connection_per_lane(env: CaseEnv) -> None:
    """A node keeps at most one outbound connection per peer and lane.

    given: n1 has dialed n2
    when: n2 sends a hello again, with another address that accepts connections. n1 finds n3 meanwhile
    expect: n1 dials n3, and has at most one connection of its own to n2 for each lane
    why: messages sent over two connections can be reordered
    """
    scripted, n2, n3 = await start_n1(env)
    other_listener = env.peer("other-place")
    await scripted.meet(n2, back=True)
    own = [n2.raft]
    env.setup.end()
    n2.address = await other_listener.listen()
    own.append(await n2.dial(scripted.node.address, "n1", "all"))
    await scripted.meet(n3, back=True)
    await (await scripted.client()).sleep(0.3)
    dialled = [
        connection
        for connection in (*n2.connections, *other_listener.connections)
        if connection not in own and not connection.closed.is_set()
    ]
    lanes = [connection.lane for connection in dialled]
    if len(set(lanes)) < len(lanes):
        raise ExpectationFailed("one connection to n2 for each lane", f"connections for {lanes}")


@case("D-47", "PEER-2", harm=Harm.LIVENESS)
async def redial_uses_backoff(env: CaseEnv) -> None:
    """A node redials an unreachable peer with backoff.

    given: the seed of n1 accepts connections and closes them immediately
    when: two seconds pass
    expect: 2 to 24 attempts. About ten is typical: two lanes, each with a delay that starts at 0.1 s and
        doubles
    why: dialing in a tight loop overloads a restarting cluster
    """
    attempts = 0

    def close(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal attempts
        attempts += 1
        writer.close()

    server = await asyncio.start_server(close, "127.0.0.1", 0)
    env.closing.push_async_callback(stop_listening, server)
    host, port = server.sockets[0].getsockname()
    scripted = await env.scripted(launch=env.launch(seeds=[f"{host}:{port}"]))
    before = attempts
    await (await scripted.client()).sleep(2.0)
    if not 2 <= attempts - before <= 24:
        raise ExpectationFailed("2 to 24 attempts in two seconds", f"{attempts - before}")


@case("D-09", "FORM-7", "PEER-7", harm=Harm.SAFETY, stricter="identity")
async def non_members_may_use_actors_but_not_raft(env: CaseEnv) -> None:
    """A node that is not on the member list can ask and look up actors, but takes no part in Raft.

    given: n1 is a member with n2 and n3
    when: n9, which says that it is a member, asks $echo, looks it up, and asks for a vote in term 7
    expect: answers to the first two, but no vote; n1 stays in term 1
    why: otherwise any process that reaches the port can depose leaders
    """
    scripted, n2, _ = await follow_n2(env)
    n9 = env.peer("n9")
    await scripted.meet(n9)
    n9.raft.send(message("ASK_REQ", "$echo", id=1, message="hello"), message("LOOKUP_REQ", "$echo", id=2))
    n9.request(n9.request_vote(7, (9, 6), scripted.members))
    answers = {(await n9.raft.receive("ASK_RES", "LOOKUP_RES"))["id"] for _ in range(2)}
    if answers != {1, 2}:
        raise ExpectationFailed("answers to the ask and the lookup", f"answers to {sorted(answers)}")
    await n9.raft.ping()
    (await n2.ask(n2.append(1, (1, 1)))).expect(success=True, term=1)
    n9.raft.inbox.expect_none("VOTE_RESPONSE", vote_granted=True)


@case("D-39", "PEER-6", harm=Harm.PROTOCOL)
async def requests_use_dialled_connections(env: CaseEnv) -> None:
    """A node sends requests on outbound connections, and responds on the connection a request came from.

    given: n2 and n3 elected n1. n2 has dialed n1 twice, for the lanes raft and all
    when: n1 sends AppendEntries. n2 sends a request on one of its connections, and then on the other
    expect: on the connections that n2 dialed, n1 sends only responses, each on the connection of its
        request
    why: acknowledgments depend on ordering, which holds only within one connection
    """
    env.setup.end()  # the election already depends on the choice of connection
    scripted, n2, _ = await start_as_leader(env)
    first = n2.raft
    second = await n2.dial(scripted.node.address, "n1", "all")
    await n2.requests.receive("APPEND_ENTRIES_REQ")
    request = n2.request_vote(0, (0, 0), scripted.members)
    for connection, other in ((first, second), (second, first)):
        seq = n2.next_seq()
        connection.send(message(request.kind, "n2", **(dict(request.fields) | {"seq": seq})))
        await connection.receive("VOTE_RESPONSE", seq=seq)
        await other.ping()
        other.inbox.expect_none("VOTE_RESPONSE", seq=seq)
    for connection in (first, second):
        for received in connection.inbox.all:
            if received.kind.endswith(("_REQ", "_REQUEST")):
                raise received.failure("no request on a connection that n2 dialed", received.kind)


@case("D-62", "PEER-14", "PEER-6", "FRAME-4", harm=Harm.LIVENESS)
async def requests_are_answered_on_any_connection(env: CaseEnv) -> None:
    """A node answers requests that arrive on its outbound connections.

    given: n1 follows n2, with connections in both directions. n2 has dialed the lanes raft and actor
    when: n2 sends a message, a heartbeat, an ask of 10,000 bytes and a lookup on the connection that n1
        dialed
    expect: a response to each request on that connection
    why: a node behind a firewall can be reached only over the connections that it dialed
    """
    scripted, n2, _ = await follow_n2(env)
    await n2.dialled()
    connection = next(
        connection for connection in n2.connections if connection is not n2.raft and connection.lane != "actor"
    )
    await n2.dial(scripted.node.address, "n1", "actor")
    beat = n2.append(1, (1, 1))
    seq = n2.next_seq()
    text = "there" * 2000
    connection.send(
        message("ACTOR_MSG", "$echo", message=5),
        message(beat.kind, "n2", **(dict(beat.fields) | {"seq": seq})),
        message("ASK_REQ", "$echo", id=1, message=text),
        message("LOOKUP_REQ", "$kv", id=2),
    )
    wanted: dict[str, dict[str, object]] = {
        "APPEND_ENTRIES_RES": {"seq": seq, "success": True},
        "ASK_RES": {"id": 1, "value": text},
        "LOOKUP_RES": {"id": 2, "found": True},
    }
    while wanted:
        received = await n2.requests.receive(*wanted)
        received.expect(**wanted.pop(received.kind))
        if received.connection is not connection:
            raise received.failure(
                "an answer on the connection of its request", "an answer on another connection"
            )


@case("D-63", "PEER-13", level=Level.STRICT, harm=Harm.LIVENESS, tools=("refusing port",))
async def unreachable_peers_are_asked_on_their_connections(env: CaseEnv) -> None:
    """A node that cannot dial its peers campaigns and leads over inbound connections.

    given: n1 campaigns. The addresses that n2 and n3 announce refuse connections
    when: n2 dials n1 for the lane raft, and n3 for the lane all
    expect: n1 asks for votes on these connections, and sends AppendEntries there when it is elected
    why: if only n1 has the latest entry, no other node can be elected, so n1 must be able to campaign
    """
    scripted = await env.scripted(eager=True)
    env.setup.end()
    for peer, lane in zip(scripted.peers, ("raft", "all"), strict=True):
        sock = bound_socket()
        env.closing.callback(sock.close)
        host, port = sock.getsockname()
        peer.address = f"{host}:{port}"
        await peer.dial(scripted.node.address, "n1", lane)
    await asyncio.gather(*(_grant_votes_on_own_connection(peer) for peer in scripted.peers))


async def _grant_votes_on_own_connection(peer: Peer) -> None:
    """Grant every pre-vote and vote request on the connection that `peer` dialed, until the node leads."""
    while True:
        received = await peer.raft.receive("PRE_VOTE_REQUEST", "VOTE_REQUEST", "APPEND_ENTRIES_REQ")
        if received.kind == "APPEND_ENTRIES_REQ":
            return
        peer.grant(received)


@case("D-40", "PEER-7", harm=Harm.PROTOCOL)
async def every_lane_carries_every_frame(env: CaseEnv) -> None:
    """A node answers Raft requests, asks and lookups on connections of every lane.

    given: n1 follows n2
    when: n2 dials it for the lanes raft, actor and all, and sends all kinds of requests on each
    expect: a response to each request on its connection
    why: a minimal node sends all its frames over a single connection
    """
    scripted, n2, _ = await follow_n2(env)
    env.setup.end()
    for lane in ("raft", "actor", "all"):
        connection = n2.raft if lane == "raft" else await n2.dial(scripted.node.address, "n1", lane)
        beat = n2.append(1, (1, 1))
        seq = n2.next_seq()
        connection.send(message(beat.kind, "n2", **(dict(beat.fields) | {"seq": seq})))
        (await connection.receive("APPEND_ENTRIES_RES", seq=seq)).expect(success=True)
        connection.send(message("ASK_REQ", "$echo", id=1, message=lane), message("LOOKUP_REQ", "$kv", id=2))
        answers = [await connection.receive("ASK_RES", "LOOKUP_RES") for _ in range(2)]
        for received in answers:
            if received.kind == "ASK_RES":
                received.expect(id=1, value=lane)
            else:
                received.expect(id=2, found=True)


@case("D-41", "PEER-8", level=Level.RAFT, harm=Harm.LIVENESS)
async def pings_are_answered(env: CaseEnv) -> None:
    """A node echoes a ping's id in its pong, and ignores unsolicited pongs.

    given: n1 is running
    when: a client sends pings with the ids 0, 0 again, 2^63 and 2^64-1, and pongs between them
    expect: one pong for each ping, with its id, and none for a pong
    why: a node that does not answer pings is presumed dead
    """
    scripted = await env.scripted()
    connection = (await scripted.client()).connection
    for id in (0, 0, 2**63, 2**64 - 1):
        connection.send(message("PING", "", id=5, pong=True))
        await connection.ping(id)
    connection.inbox.expect_none("PING", pong=True)


@case("D-42", "PEER-9", level=Level.STRICT, harm=Harm.LIVENESS, takes=3)
async def silent_connection_is_pinged(env: CaseEnv) -> None:
    """A node pings a connection that has been idle for a second, and keeps it open if the peer responds.

    given: n2 has dialed n1
    when: n2 sends nothing but pongs
    expect: two pings; the connection stays open
    why: the operating system needs minutes to notice a dead peer
    """
    scripted, n2, _ = await start_n1(env)
    await scripted.meet(n2)
    n2.raft.answers_pings = False
    for _ in range(2):
        received = await n2.raft.receive("PING", pong=False)
        n2.raft.send(message("PING", "n2", id=received["id"], pong=True))
    await n2.raft.ping(2**40)


@case("D-43", "PEER-9", level=Level.STRICT, harm=Harm.LIVENESS, seconds=60, takes=5)
async def dead_connection_is_closed(env: CaseEnv) -> None:
    """A node closes a connection whose peer does not answer pings for some seconds.

    given: n2 has dialed n1
    when: n2 answers nothing
    expect: n1 closes the connection within ten seconds
    why: otherwise messages to a dead peer would be lost silently
    """
    scripted, n2, _ = await start_n1(env)
    await scripted.meet(n2)
    n2.raft.answers_pings = False
    await n2.raft.expect_closed(seconds=env.scaled(10.0))


@case("D-70", "PEER-15", level=Level.STRICT, harm=Harm.LIVENESS)
async def new_leader_is_announced(env: CaseEnv) -> None:
    """A member reports the current leader to every connected node.

    given: n1 follows n2 in term 1. A client is connected
    when: n3 leads in term 2
    expect: the client gets a PEER_LIST with the leader n2, and then one with the leader n3
    why: a node that takes no part in Raft can then ask the leader directly
    """
    scripted, client = await start_with_client(env)
    n2, n3 = scripted.peers
    await scripted.follow(n2)
    await client.connection.receive("PEER_LIST.peers", leader="n2")
    (await n3.ask(n3.append(2, (1, 1)))).expect(success=True)
    await client.connection.receive("PEER_LIST.peers", leader="n3")
