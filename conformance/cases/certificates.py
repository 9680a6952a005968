"""Cases for TLS: a node refuses peers without TLS, a valid certificate or a role (T-04 … T-06, T-12, T-13)."""

from __future__ import annotations

import asyncio
import socket
import ssl
from typing import Final

from conformance.case import Harm, Level, case
from conformance.cases.steps import expect_follower, expect_refused
from conformance.harness.connection import Connection
from conformance.harness.env import CaseEnv
from conformance.harness.peer.credentials import Credentials, certificate, environment
from conformance.harness.peer.peer import HandshakeError, Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.outcome import ExpectationFailed
from conformance.wire.describe import summary
from conformance.wire.message import message

BAD: Final = ("wrong-authority", "expired", "not-yet-valid")
"""Certificates for n3 that a node must reject."""


async def secured(env: CaseEnv, *, check_node_id: bool = False) -> ScriptedCluster:
    """n1 has a certificate and follows n2 in term 1. All connections use TLS, in both directions."""
    scripted = await env.scripted(environment=environment("n1", check_node_id=check_node_id))
    for peer in scripted.peers:
        peer.credentials = Credentials(peer.node_id)
    await scripted.meet(back=True)
    await scripted.form(scripted.peers[0])
    return scripted


async def expect_no_access(scripted: ScriptedCluster, peer: Peer) -> None:
    """The peer sends a correct hello and AppendEntries of term 9. The node must close without an answer."""
    beat = message("APPEND_ENTRIES_REQ", peer.node_id, seq=1, **peer.append(9, (1, 1)).fields)
    try:
        connection = await peer.connect(scripted.node.address, scripted.node.node_id)
    except HandshakeError:  # up to TLS 1.2 the handshake itself fails
        pass
    else:
        connection.send(peer.hello(), beat)
        await connection.expect_closed(f"the connection of {peer.node_id} to be closed")
        for received in connection.inbox.all:
            raise received.failure("no frame before the connection is closed", summary(received.message))
    await expect_follower(scripted)


def expect_certificate(connection: Connection, way: str) -> None:
    """Raises `ExpectationFailed` unless the node showed its own certificate on this connection."""
    if connection.certificate != certificate("n1"):
        shown = "no certificate" if connection.certificate is None else "another certificate"
        raise ExpectationFailed(f"n1 to show its own certificate to {way}", shown)


@case("T-04", "LAUNCH-7", harm=Harm.SECURITY, capabilities=("tls",))
async def plain_text_is_refused(env: CaseEnv) -> None:
    """A node with TLS closes connections without TLS, even if their frames are correct.

    given: n1 has a certificate and follows n2 in term 1. All connections use TLS
    when: n3 connects without TLS, says hello, and sends AppendEntries of term 9
    expect: n1 closes the connection without a frame. It has shown its certificate to n2, and still follows n2
    why: a port that also accepts plain text has no protection
    """
    scripted = await secured(env)
    n2, n3 = scripted.peers
    expect_certificate(n2.raft, "a peer that dials it")
    n3.credentials = None
    await expect_no_access(scripted, n3)


@case("T-05", "LAUNCH-7", harm=Harm.SECURITY, capabilities=("mtls",))
async def missing_or_invalid_certificates_are_refused(env: CaseEnv) -> None:
    """A node refuses peers that show no certificate or an invalid one.

    given: n1 has a certificate and follows n2 in term 1
    when: n3 connects without a certificate, with one of another authority of the same name, with an expired
        one, and with one that is not valid yet. Each time it says hello and sends AppendEntries of term 9. At
        last it connects with a valid certificate
    expect: the handshake fails or n1 closes the connection, without a frame; n1 still follows n2. With the
        valid certificate, n1 answers with a hello. n1 also shows its certificate to peers that it dials
    why: otherwise any process that reaches the port can use every actor and depose every leader
    hint: check both ends of a certificate's validity period
    """
    scripted = await secured(env)
    n2, n3 = scripted.peers
    expect_certificate(
        next(connection for connection in n2.connections if connection is not n2.raft), "a peer that it dials"
    )
    for name in (None, *BAD):
        env.note(f"n3 shows {name or 'no certificate'}")
        n3.credentials = Credentials(name)
        await expect_no_access(scripted, n3)
    n3.credentials = Credentials("n3")
    await n3.dial(scripted.node.address, "n1")
    await scripted.fence(n3)


@case("T-06", "HELLO-9", level=Level.STRICT, harm=Harm.SECURITY, capabilities=("mtls",))
async def certificate_must_match_the_node_id(env: CaseEnv) -> None:
    """If told to check node ids, a node refuses a hello whose node id is not in the certificate.

    given: n1 checks node ids and follows n2 in term 1
    when: n3 connects with n2's certificate. Then n1 hears of n4 and dials it; n4 shows n3's certificate
    expect: n1 closes both connections with nothing but an ERROR, and still follows n2. n3 is accepted with its
        own certificate
    why: otherwise every member can act as every other member
    """
    scripted = await secured(env, check_node_id=True)
    n2, n3 = scripted.peers
    n3.credentials = Credentials("n2")
    await expect_refused(scripted, n3, n3.hello())
    n4 = env.peer("n4")
    n4.credentials = Credentials("n3")
    n2.raft.send(n2.peers(("n4", await n4.listen())))
    await n4.dialled("any")
    await n4.connections[0].expect_closed("the connection to n4 to be closed")
    for received in n4.requests.all:
        if received.kind != "ERROR":
            raise received.failure("nothing, or an ERROR, after the hello of n4", summary(received.message))
    await expect_follower(scripted)
    n3.credentials = Credentials("n3")
    await n3.dial(scripted.node.address, "n1")
    await scripted.fence(n3)


@case("T-12", "LAUNCH-7", harm=Harm.SECURITY, capabilities=("tls",))
async def nothing_is_sent_to_an_invalid_server(env: CaseEnv) -> None:
    """A node sends nothing to a server with an invalid certificate.

    given: n1 has a certificate and follows n2 in term 1
    when: n2 tells n1 of three nodes whose certificates are of another authority, expired, or not valid yet
    expect: n1 dials them and stops during the handshake; it still follows n2
    why: an attacker who redirects an address would read everything that is meant for that node
    """
    scripted = await secured(env)
    n2, _ = scripted.peers
    told: dict[str, socket.socket] = {}
    for name in BAD:
        listening = env.closing.enter_context(socket.create_server(("127.0.0.1", 0)))
        listening.setblocking(False)
        told[name] = listening
    addresses = [f"127.0.0.1:{listening.getsockname()[1]}" for listening in told.values()]
    n2.raft.send(n2.peers(*((f"n{number}", address) for number, address in enumerate(addresses, 4))))
    await asyncio.gather(*(_offer(env, name, listening) for name, listening in told.items()))
    await expect_follower(scripted)


async def _offer(env: CaseEnv, name: str, listening: socket.socket) -> None:
    """Accepts the node's connection with this certificate; raises `ExpectationFailed` if the handshake
    succeeds."""
    loop = asyncio.get_running_loop()
    protocol = asyncio.StreamReaderProtocol(asyncio.StreamReader())
    expected = f"n1 to dial the server with the certificate {name}, and to stop during the handshake"
    try:
        async with asyncio.timeout(env.timeout):
            connection, _ = await loop.sock_accept(listening)
            tls = Credentials(name).listening()
            transport, _ = await loop.connect_accepted_socket(lambda: protocol, connection, ssl=tls)
    except TimeoutError:
        raise ExpectationFailed(expected, f"no connection for {env.timeout:.1f} s") from None
    except (ssl.SSLError, ConnectionError):
        return
    transport.close()
    raise ExpectationFailed(expected, "a complete handshake")


@case("T-13", "HELLO-14", "HELLO-15", harm=Harm.SECURITY, capabilities=("mtls", "roles"))
async def a_client_cannot_act_as_a_member(env: CaseEnv) -> None:
    """A certificate with the role client allows no hello of a member, no Raft frame and no change of members.

    given: n1 has a certificate and follows n2 in term 1
    when: n4 shows a client's certificate and says hello as a member. Then it says hello as no member, sends
        AppendEntries of term 9, and asks $cluster for a change
    expect: n1 refuses the first hello. It answers the frame with FRAME_NOT_PERMITTED and the ask with
        NOT_PERMITTED, and still follows n2
    why: otherwise every web worker can take over the cluster
    """
    scripted = await secured(env)
    n4 = env.peer("n4")
    n4.credentials = Credentials("client")
    await expect_refused(scripted, n4, n4.hello(), code="CERTIFICATE_MISMATCH")
    connection = await n4.connect(scripted.node.address, "n1")
    connection.send(n4.hello("actor", member=False))
    await connection.receive("PEER_LIST.hello")
    connection.send(message("APPEND_ENTRIES_REQ", "n4", seq=1, **n4.append(9, (1, 1)).fields))
    (await connection.receive("ERROR")).expect(code="FRAME_NOT_PERMITTED")
    connection.send(message("ASK_REQ", "$cluster", id=1, message={"op": "change", "remove": ["n2"]}))
    (await connection.receive("ASK_RES")).expect(code="NOT_PERMITTED")
    await expect_follower(scripted)
