"""Cases for hostile and broken peers: random bytes, deep nesting, huge sizes and connection floods."""

import asyncio
from dataclasses import replace
from typing import Any, Final

from conformance._protocol import NUMBER_MAX, TYPE_NAMES
from conformance.case import Harm, case
from conformance.cases.common.steps import expect_follower, expect_ignored, follow_n2
from conformance.harness.connection import Connection
from conformance.harness.env import CaseEnv
from conformance.harness.node.process import memory, peak
from conformance.harness.peer.scripted_cluster import ScriptedCluster, command, entries
from conformance.outcome import ExpectationFailed
from conformance.wire.describe import summary
from conformance.wire.frame import Frame
from conformance.wire.message import Entry, encode, message
from conformance.wire.msgpack_writer import Ext, Raw
from conformance.wire.value import pack

GARBAGE: Final = {
    "HTTP": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "Redis": b"PING\r\n",
    "SSH": b"SSH-2.0-OpenSSH_9.6\r\n",
    "TLS": bytes.fromhex("1603010200010001fc0303") + bytes(0x1F9),
    "zeros": bytes(64),
    "ones": b"\xff" * 64,
}
"""Traffic that any open port may receive from scanners and misconfigured clients, keyed by description."""


@case("X-01", "HELLO-1", "ERROR-3", harm=Harm.CRASH)
async def other_protocols_are_refused(env: CaseEnv) -> None:
    """Random bytes and traffic from other protocols close the connection and have no other effect.

    given: n1 follows n2
    when: an HTTP, a Redis, an SSH and a TLS client connect; others send zeros, ones, and random bytes
    expect: n1 closes each connection without a hello, and still follows n2
    why: any open port receives traffic from scanners and misconfigured clients
    """
    scripted, _, n3 = await follow_n2(env)
    random = {f"random {at}": env.rng.randbytes(8192) for at in range(10)}
    for name, data in (GARBAGE | random).items():
        connection = await n3.connect(scripted.node.address, "n1")
        connection.send_bytes(data, name)
        connection.finish()
        await connection.expect_closed(f"the connection to be closed after {name}")
        connection.inbox.expect_none("PEER_LIST.hello")
    await expect_follower(scripted)


@case("X-02", "PAYLOAD-6", "ERROR-3", harm=Harm.CRASH)
async def deep_nesting_does_no_harm(env: CaseEnv) -> None:
    """A payload nested more than 256 levels deep is BAD_PAYLOAD, wherever the nesting occurs.

    given: n1 follows n2
    when: n3 sends a hundred thousand nested arrays, nested maps and nested tuples; also in an ask, in a field
        of a Raft request and in an unknown field
    expect: nothing but ERROR or BAD_MESSAGE; the connection stays open; n1 still follows n2
    why: one byte per level can exhaust the stack of a recursive decoder
    """
    scripted, _, n3 = await follow_n2(env)
    arrays = b"\x91" * 100_000 + b"\xc0"
    maps = b"\x81\xa0" * 50_000 + b"\xc0"
    tuples: bytes = b"\xc0"
    for _ in range(3000):
        tuples = pack(Ext(3, [Raw(tuples)]))
    hidden = [Raw(arrays), Raw(maps), Raw(tuples), {"deep": Raw(arrays)}, [1, Raw(tuples)]]
    vote = dict(n3.request_vote(0, (0, 0), ()).fields) | {"seq": 1}
    frames = [encode(message("ACTOR_MSG", "$echo", message=deep)) for deep in hidden]
    frames += [encode(message("ASK_REQ", "$echo", id=at, message=deep)) for at, deep in enumerate(hidden)]
    frames += [encode(message("PING", "", id=1, pong=False, later=deep)) for deep in hidden]
    frames += [encode(message("VOTE_REQUEST", "n3", **(vote | {"members": deep}))) for deep in hidden]
    frames += [Frame(17, b"", b"\x83\xa2id\x01\xa4pong\xc2" + arrays + b"\x01")]
    for frame in frames:
        await expect_ignored(n3.raft, [frame])
    await expect_follower(scripted)


@case("X-03", "PAYLOAD-6", "ERROR-3", harm=Harm.CRASH, tools=("proc",), takes=3)
async def declared_element_counts_allocate_no_memory(env: CaseEnv) -> None:
    """A node allocates no memory for elements or bytes that a value declares but does not contain.

    given: n1 follows n2
    when: n3 sends arrays, maps, strs, bins and extension values that announce 2^32-1 elements or bytes, and 250
        nested arrays and maps that each announce two hundred thousand elements
    expect: nothing but ERROR; the connection stays open; n1's memory never grows by 200 MiB
    why: otherwise five bytes can cost four gigabytes of memory
    """
    scripted, _, n3 = await follow_n2(env)
    pid = scripted.node.process.pid
    before = memory(pid)
    huge = b"\xff\xff\xff\xff"
    heads = [b"\xdd" + huge, b"\xdf" + huge, b"\xdb" + huge, b"\xc6" + huge, b"\xc9" + huge + b"\x03"]
    payloads = [*heads, *(b"\x81\xa2id" + head for head in heads), *(b"\x91" + head for head in heads)]
    frames = [Frame(type, b"n3", payload) for payload in payloads for type in (1, 2, 4, 5, 7, 12, 14, 17)]
    many = (200_000).to_bytes(4)
    for head in (b"\xdd", b"\xdf"):
        nested = (head + many) * 250 + bytes(200_000)
        frames += [Frame(type, b"n3", nested) for type in (1, 17)]
    for frame in frames:
        await expect_ignored(n3.raft, [frame])
    if (grown := peak(pid) - before) > 200 << 20:
        raise ExpectationFailed("less than 200 MiB for announced elements", f"{grown >> 20} MiB")
    await expect_follower(scripted)


@case("X-04", "PAYLOAD-2", "PAYLOAD-3", "PAYLOAD-4", "ERROR-3", harm=Harm.SAFETY, stricter="impossible message")
async def extension_values_are_not_fields(env: CaseEnv) -> None:
    """An extension value in a field of a request is BAD_PAYLOAD, even if it stands for a valid value.

    given: n1 follows n2 in term 1
    when: n3 sends vote requests and AppendEntries for term 9 in which one field is a timestamp, bigint,
        tuple or set
    expect: nothing but ERROR; n1 stays in term 1
    why: some decoders convert these values into numbers and lists before the fields are checked
    """
    scripted, _, n3 = await follow_n2(env)
    timestamp = Raw(b"\xd6\xff" + (9).to_bytes(4))
    requests = [n3.request_vote(9, (9, 8), scripted.members), n3.append(9, (1, 1), entries(9))]
    frames: list[Frame] = []
    for request in requests:
        whole = dict(request.fields) | {"seq": 5}
        for field, value in whole.items():
            wrong: list[Any] = [timestamp, Raw(b"\xc7\x09\x0d\x01" + bytes(8)), Raw(b"\xd4\x63\x05")]
            if isinstance(value, list):
                wrong += [Ext(3, []), Ext(4, [])]
            frames += [encode(replace(request, fields={**whole, field: each})) for each in wrong]
    for frame in frames:
        await expect_ignored(n3.raft, [frame])
    await expect_follower(scripted)


@case("X-05", "PAYLOAD-3", "TERM-1", "VOTE-2", "APPEND-2", harm=Harm.SAFETY, stricter="impossible message")
async def largest_numbers_are_valid(env: CaseEnv) -> None:
    """Terms and indexes up to 2^63-1 work like all others.

    given: n1 follows n2 in term 1
    when: n2 sends AppendEntries after index 2^63-1, and with leader_commit 2^63-1. n3 asks for a vote in
        term 2^63-1 with the last entry (2^63-1, 2^63-1), and sends AppendEntries for that term
    expect: n1 rejects the first AppendEntries and accepts the second. It grants the vote, and accepts n3's
        AppendEntries in that term
    why: numbers that become negative, or lose digits as a float, can elect a wrong leader
    """
    scripted, n2, n3 = await follow_n2(env)
    largest = NUMBER_MAX
    (await n2.ask(n2.append(1, (largest, 1)))).expect(success=False, term=1)
    (await n2.ask(n2.append(1, (largest - 1, 1), entries(1, first=largest)))).expect(success=False, term=1)
    (await n2.ask(n2.append(1, (1, 1), commit=largest))).expect(success=True, match_index=1)
    (await n3.ask(n3.request_vote(largest - 1, (largest, largest - 1), scripted.members))).expect(
        vote_granted=True
    )
    vote = await n3.ask(n3.request_vote(largest, (largest, largest), scripted.members))
    vote.expect(vote_granted=True, term=largest, request_term=largest)
    # n3 already has the vote, so the stale term is the only reason to deny this request.
    (await n3.ask(n3.request_vote(largest - 1, (largest, largest - 1), scripted.members))).expect(
        vote_granted=False, term=largest
    )
    (await n3.ask(n3.append(largest, (1, 1), entries(largest)))).expect(
        success=True, term=largest, match_index=2
    )


@case("X-06", "PAYLOAD-1", "PAYLOAD-2", "ERROR-3", harm=Harm.CRASH)
async def payloads_without_a_map_are_refused(env: CaseEnv) -> None:
    """A payload that is not a map has no effect in any frame type that expects fields.

    given: n1 follows n2
    when: n3 sends arrays, nil, numbers, strs, bins, extension values and empty maps as each type
    expect: nothing but ERROR; the connection stays open; n1 still follows n2
    why: decoders may crash when they read a field of a value that is not a map
    """
    scripted, _, n3 = await follow_n2(env)
    shapes = [pack(value) for value in ([], [1, 2, 3], None, 7, -1, 1.5, "id", b"id", True, {}, (1, 2), {1: 2})]
    types = [type for type in TYPE_NAMES if TYPE_NAMES[type] not in ("ACTOR_MSG", "HEARTBEAT")]
    for frame in [Frame(type, b"n3", shape) for type in types for shape in shapes]:
        await expect_ignored(n3.raft, [frame])
    await expect_follower(scripted)


@case("X-07", "TERM-3", "VOTE-6", "ERROR-3", harm=Harm.SAFETY, stricter="impossible message")
async def unexpected_responses_change_nothing(env: CaseEnv) -> None:
    """Unsolicited Raft responses have no effect.

    given: n1 follows n2 in term 1, and has dialed n2 and n3
    when: n2 and n3 send votes, pre-votes, successes and installed snapshots of term 1 on all connections
    expect: no answer and no request; n1 still follows n2
    why: late responses are normal, and must not elect a leader
    """
    scripted, _, _ = await follow_n2(env)
    common = {"term": 1, "request_term": 1}
    for peer in scripted.peers:
        await peer.dialled()
        for connection in peer.connections:
            for seq in (0, 1, 2, 3, 2**64 - 1):
                fields = {**common, "seq": seq}
                connection.send(
                    message("VOTE_RESPONSE", peer.node_id, **fields, vote_granted=True),
                    message("PRE_VOTE_RESPONSE", peer.node_id, **fields, vote_granted=True),
                    message("APPEND_ENTRIES_RES", peer.node_id, **fields, success=True, match_index=9),
                    message(
                        "INSTALL_SNAPSHOT_RES",
                        peer.node_id,
                        **fields,
                        last_included_index=9,
                        offset=0,
                        installed=True,
                    ),
                )
            await connection.ping()
        await scripted.fence(peer)
        peer.requests.expect_none("VOTE_REQUEST")
        peer.requests.expect_none("APPEND_ENTRIES_REQ")
    await expect_follower(scripted)


@case("X-08", "APPEND-4", "APPEND-7", "FRAME-4", harm=Harm.HANG, takes=3)
async def unusual_batches_are_accepted(env: CaseEnv) -> None:
    """A node stores ten thousand empty entries in one request, and one entry of eight megabytes.

    given: n1 follows n2
    when: n2 sends an AppendEntries request with ten thousand no-op entries, and another with one entry of 8 MiB
    expect: success for all entries
    why: a node must accept everything that another node may send in one frame
    """
    scripted, n2, _ = await follow_n2(env)
    await scripted.replicate(n2, (1, 1), [Entry(1, "noop", b"")] * 10_000)
    large = Entry(1, "command", command("put", "k", value=b"x" * (8 << 20)))
    await scripted.replicate(n2, (10_001, 1), [large])


@case("X-09", "ERROR-3", "PEER-2", harm=Harm.LIVENESS, tools=("prlimit",), seconds=90)
async def node_without_descriptors_recovers(env: CaseEnv) -> None:
    """A node that runs out of file descriptors keeps its connections, and accepts new ones once it can.

    given: n1 is limited to 128 file descriptors and follows n2
    when: 200 clients connect and send a hello, while n2 sends heartbeats. All clients leave, and a new one
        connects
    expect: n1 answers n2 throughout, and then the new client
    why: an accept loop must neither exit on the first error nor spin
    """
    scripted = await env.scripted(under=("prlimit", "--nofile=128:128"))
    n2, n3 = scripted.peers
    await scripted.follow(n2)
    crowd: list[Connection] = []
    for number in range(200):
        guest = env.peer(f"guest-{number}", member=False)
        connection = await guest.connect(scripted.node.address, "n1")
        connection.send(guest.hello("actor"))
        crowd.append(connection)
        if number % 20 == 19:
            (await n2.ask(n2.append(1, (1, 1)))).expect(success=True)
    (await n3.ask(n3.request_vote(0, (0, 0), scripted.members))).expect(vote_granted=False)
    for connection in crowd:
        connection.reset()
    await asyncio.gather(*(connection.closed.wait() for connection in crowd))
    await expect_follower(scripted)
    await _expect_new_client(env, scripted)


async def _expect_new_client(env: CaseEnv, scripted: ScriptedCluster) -> None:
    """Retry connecting a new client until the node under test accepts it, and fail if that takes too long."""
    n2 = scripted.peers[0]
    try:
        async with asyncio.timeout(env.timeout):
            while True:
                late = env.peer("late", member=False)
                connection = await late.connect(scripted.node.address, "n1")
                connection.send(late.hello("actor"))
                try:
                    await connection.receive("PEER_LIST.hello")
                except ExpectationFailed:
                    await n2.raft.ping()
                    continue
                return
    except TimeoutError:
        raise ExpectationFailed("a new client to be accepted when descriptors are free", "none") from None


@case("X-10", "HELLO-8", "ERROR-3", harm=Harm.SECURITY)
async def frames_in_another_name_are_refused(env: CaseEnv) -> None:
    """A Raft or PEER_LIST frame whose name differs from the hello's closes the connection and has no effect.

    given: n1 follows n2 in term 1
    when: n3 sends requests of term 9, responses and peer lists in the name of n2 or of an unknown node, each on
        its own connection
    expect: n1 closes each connection, with nothing but an ERROR, and stays in term 1
    why: a node that can impersonate another can cast its vote
    """
    scripted, n2, n3 = await follow_n2(env)
    vote = dict(n3.request_vote(9, (9, 8), scripted.members).fields) | {"seq": 1}
    beat = dict(n3.append(9, (1, 1)).fields) | {"seq": 2}
    answer = {"term": 9, "request_term": 1, "seq": 1, "vote_granted": True}
    success = {"term": 9, "request_term": 1, "seq": 1, "success": True, "match_index": 1}
    forged = [
        message("VOTE_REQUEST", "n2", **vote),
        message("PRE_VOTE_REQUEST", "n2", **vote),
        message("APPEND_ENTRIES_REQ", "n2", **beat),
        message("VOTE_RESPONSE", "n2", **answer),
        message("PRE_VOTE_RESPONSE", "n2", **answer),
        message("APPEND_ENTRIES_RES", "n2", **success),
        message("PEER_LIST.peers", "n2", peers=[]),
        n2.hello(),
        message("APPEND_ENTRIES_REQ", "", **beat),
        message("APPEND_ENTRIES_REQ", "N3", **beat),
    ]
    for forgery in forged:
        connection = await n3.dial(scripted.node.address, "n1")
        connection.send(forgery, detail="malformed")
        await connection.expect_closed(f"n3's connection to be closed for a {forgery.kind} of {forgery.name!r}")
        _expect_no_answer(connection)
    await expect_follower(scripted)


def _expect_no_answer(connection: Connection) -> None:
    """Require that the node has sent no response on `connection`, which carried a frame with a forged name."""
    for received in connection.inbox.all:
        if received.kind.endswith(("_RESPONSE", "_RES")):
            raise received.failure("no answer to a frame in another node's name", summary(received.message))
