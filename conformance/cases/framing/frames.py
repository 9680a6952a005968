"""Cases for framing: lengths, limits, fragmentation, unknown types and errors (FRAME-1 … ERROR-3)."""

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from conformance._protocol import FRAME_BYTES_MAX, REQUESTS, RESPONSES, TYPE_NAMES
from conformance.case import Harm, case
from conformance.cases.common.steps import (
    FENCE_PING_ID,
    expect_kv,
    follow_n2,
    start_as_leader,
    start_single_node,
    start_with_client,
)
from conformance.harness.env import CaseEnv
from conformance.harness.node.process import descriptors, memory
from conformance.harness.peer.client import Client
from conformance.levels import Level
from conformance.outcome import ExpectationFailed
from conformance.trace.record import Sent
from conformance.wire.frame import Frame
from conformance.wire.message import decode, encode, message
from conformance.wire.msgpack_reader import Node, read


def encode_lookup(id: int, name: str = "$echo") -> bytes:
    """Return an encoded LOOKUP_REQ frame that looks up the actor `name`."""
    return encode(message("LOOKUP_REQ", name, id=id)).encode()


@case("F-02", "FRAME-2", harm=Harm.PROTOCOL)
async def slow_frame_is_read(env: CaseEnv) -> None:
    """A node reads a frame however slowly it arrives.

    given: n1 runs with two clients
    when: one client sends a LOOKUP_REQ byte by byte, with a pause of 1.2 s in the middle. The other sends asks
    expect: LOOKUP_RES for the slow client
    why: a node that drops half a frame after a timeout cannot read the frames after it
    """
    scripted = await env.scripted()
    slow = await scripted.client()
    other = await scripted.client()
    slow.connection.answers_pings = False  # a pong would be sent in the middle of the frame
    for at, byte in enumerate(encode_lookup(7)):
        slow.connection.send_bytes(bytes([byte]), "a byte of a LOOKUP_REQ")
        await slow.connection.drain()
        await other.sleep(1.2 if at == 9 else 0.01)
    (await slow.connection.receive("LOOKUP_RES", id=7)).expect(found=True)


@case("F-03", "FRAME-2", "MSG-7", harm=Harm.PROTOCOL)
async def frames_in_one_segment_are_read(env: CaseEnv) -> None:
    """A node reads all frames that arrive together.

    given: n1 is running
    when: fifty LOOKUP_REQs and half of another arrive in one write; the rest follows later
    expect: fifty LOOKUP_RES, one for each id; then one for the last id
    why: a reader that parses only one frame per read leaves the others stuck in its buffer
    """
    _, client = await start_with_client(env)
    whole = b"".join(encode_lookup(id) for id in range(50))
    half = encode_lookup(50)
    client.connection.send_bytes(whole + half[:9], "fifty LOOKUP_REQs and a half")
    answered = {(await client.connection.receive("LOOKUP_RES", found=True))["id"] for _ in range(50)}
    if answered != set(range(50)):
        raise ExpectationFailed("one LOOKUP_RES for each id 0 to 49", f"the ids {sorted(answered)}")
    client.connection.send_bytes(half[9:], "the rest of a LOOKUP_REQ")
    await client.connection.receive("LOOKUP_RES", id=50, found=True)


@case("F-04", "FRAME-2", harm=Harm.PROTOCOL)
async def frame_may_be_cut_anywhere(env: CaseEnv) -> None:
    """A node reads a frame correctly wherever TCP splits it.

    given: n1 runs with two clients
    when: one client sends a LOOKUP_REQ in two pieces, split at every possible offset. The other sends pings
        in between, so that the pieces arrive separately
    expect: LOOKUP_RES each time
    why: parsing bugs often appear at only one split point, such as inside a length field
    """
    scripted = await env.scripted()
    cut = await scripted.client()
    other = await scripted.client()
    for at in range(1, len(encode_lookup(0))):
        data = encode_lookup(at)
        cut.connection.send_bytes(data[:at], f"a LOOKUP_REQ up to byte {at}")
        await cut.connection.drain()
        await other.connection.ping()
        cut.connection.send_bytes(data[at:], "the rest of the LOOKUP_REQ")
        await cut.connection.receive("LOOKUP_RES", id=at, found=True)


@case("F-05", "FRAME-5", "FRAME-7", "ERROR-3", harm=Harm.PROTOCOL)
async def empty_payload_is_bad(env: CaseEnv) -> None:
    """An empty payload is BAD_PAYLOAD in every type except the old HEARTBEAT, which is ignored.

    given: n1 follows n2 in term 1
    when: n3 sends HEARTBEATs with different names, and then a frame of each type, all without a payload
    expect: no ERROR for the first, nothing but ERROR for the others; the connection stays open, and n1 stays in
        term 1
    why: an empty payload is the simplest malformed frame
    """
    _, n2, n3 = await follow_n2(env)
    for name in (b"", b"n3", b"n2", b"no node id"):
        n3.raft.send(Frame(9, name, b""), detail="malformed")
    await n3.raft.ping(FENCE_PING_ID)
    n3.raft.inbox.expect_none("ERROR")
    for type in sorted(TYPE_NAMES.keys() - {REQUESTS, RESPONSES}):  # these two need a capability
        n3.raft.send(Frame(type, b"n3", b""), detail="malformed")
        await n3.raft.ping(FENCE_PING_ID)
    for received in n3.raft.inbox.all:
        if received.kind not in ("ERROR", "PING", "PEER_LIST.hello", "PEER_LIST.peers"):
            raise received.failure("nothing but an ERROR", received.kind)
        # The payload of an ACTOR_MSG is a user's value, so both codes apply to it (ERROR-2).
        if received.kind == "ERROR" and received["code"] not in ("BAD_PAYLOAD", "BAD_MESSAGE"):
            raise received.failure("ERROR BAD_PAYLOAD", received["code"], "code")
    (await n2.ask(n2.append(1, (1, 1)))).expect(success=True, term=1)


def _padded_puts() -> list[Frame]:
    """Return a message frame and an ask frame that write the key k, each with one trailing payload byte."""
    put = {"op": "put", "key": "k", "value": 1}
    both = message("ACTOR_MSG", "$kv", message=put), message("ASK_REQ", "$kv", id=0, message=put)
    return [replace(frame, payload=frame.payload + b"\xc0") for frame in map(encode, both)]


async def _expect_no_put(client: Client) -> None:
    """Require that no earlier request has written the key k of the `$kv` actor."""
    await expect_kv(client, None, "put", "after", value=1)  # a get alone could overtake an earlier put
    await expect_kv(client, None, "get", "k")


@case("F-27", "FRAME-5", harm=Harm.PROTOCOL)
async def message_with_trailing_bytes_is_ignored(env: CaseEnv) -> None:
    """A message or ask with trailing bytes in its payload has no effect.

    given: n1 leads a single-node cluster
    when: a client sends $kv a put as a message and as an ask, each with one more byte in the payload
    expect: the key has no value; the connection stays open
    why: many nodes use a separate decoder for application values
    """
    _, client = await start_single_node(env)
    client.connection.send(*_padded_puts(), detail="malformed")
    await _expect_no_put(client)


@case("F-06", "FRAME-4", harm=Harm.PROTOCOL)
async def largest_frame_is_accepted(env: CaseEnv) -> None:
    """A frame of frame_bytes_max is accepted; a larger one closes its connection and no other.

    given: n1 runs with two clients
    when: one client sends an ask in a frame of 16,777,216 bytes; the other sends a frame with one byte more
    expect: the first gets ACTOR_NOT_FOUND, and its connection stays open; n1 closes the second connection
    why: with a different limit, messages that one node may send are lost at another
    """
    rest = encode(message("ASK_REQ", "nobody", id=1, message=bytes(1 << 20))).size - (1 << 20)
    largest = encode(message("ASK_REQ", "nobody", id=1, message=bytes(FRAME_BYTES_MAX - rest)))
    assert largest.size == FRAME_BYTES_MAX
    over = Frame(largest.type, largest.name + b"y", largest.payload).encode()
    scripted = await env.scripted()  # start it late: the suite cannot answer pings while encoding
    first = await scripted.client()
    second = await scripted.client()
    first.connection.send(largest)
    answer = await first.connection.receive("ASK_RES", id=1, seconds=3 * env.timeout)  # 16 MiB take a while
    answer.expect(code="ACTOR_NOT_FOUND")
    second.connection.send_bytes(over[: 1 << 16], "a frame one byte over the limit, up to 64 KiB")
    await second.connection.expect_closed()
    await first.connection.ping()


@case("F-07", "FRAME-4", harm=Harm.CRASH, tools=("proc",))
async def declared_frame_length_allocates_no_memory(env: CaseEnv) -> None:
    """A node uses memory only for bytes that have arrived, not for the announced length of a frame.

    given: n1 is running
    when: forty clients announce a frame of the largest size and send its first hundred bytes
    expect: n1's memory grows by less than 160 MiB. It answers another client, and all connections stay open
    why: otherwise a few hundred bytes cost half a gigabyte of memory
    """
    scripted = await env.scripted()
    header = b"\x01\x00\x04echo" + (FRAME_BYTES_MAX - 11).to_bytes(4)
    before = memory(scripted.node.process.pid)
    clients = [await scripted.client() for _ in range(40)]
    for client in clients:
        client.connection.send_bytes(header + bytes(100), "the start of a maximum-size frame")
    await (await scripted.client()).connection.ping()
    grown = memory(scripted.node.process.pid) - before
    if grown > 160 << 20:
        raise ExpectationFailed("less than 160 MiB for 640 MiB of announced frames", f"{grown >> 20} MiB")
    for client in clients:
        if client.connection.closed.is_set():
            raise ExpectationFailed(
                "connections with half a frame to stay open", f"one was closed: {client.connection.closed_how}"
            )


@case("F-08", "FRAME-1", "FRAME-3", "MSG-11", harm=Harm.PROTOCOL)
async def names_of_any_length_are_read(env: CaseEnv) -> None:
    """A node reads names of up to 65,535 bytes with any characters, even if no actor can have that name.

    given: n1 is running
    when: a client looks up names with multibyte characters, and invalid names: empty, 256 and 65,535 bytes
        long, and $echo followed by control characters
    expect: found false or an ERROR each time; the connection stays open; $echo is found
    why: the length prefix is two bytes, and names are not null-terminated
    """
    _, client = await start_with_client(env)
    for name in ("größe-☃-𝄞", "", "e" * 256, "☃" * 21845, "$echo\0", "$echo\n", "@", "@$echo"):
        id = client.next_id()
        client.connection.send(message("LOOKUP_REQ", name, id=id))
        await client.connection.ping(FENCE_PING_ID)
        for received in client.connection.inbox.all:
            if received.kind == "LOOKUP_RES" and received["id"] == id and received["found"]:
                raise received.failure(f"no actor with the name {name[:20]!r}", "found true", "found")
    if not await client.lookup("$echo"):
        raise ExpectationFailed("found true for $echo", "found false")


@case("F-09", "FRAME-6", harm=Harm.PROTOCOL)
async def unknown_types_are_skipped(env: CaseEnv) -> None:
    """A node skips frames of unknown types by their length, whatever they contain.

    given: n1 is running
    when: a client sends frames of the types 0, 10, 11, 100, 200 and 255 that are not msgpack, and LOOKUP_REQs
        between them
    expect: a LOOKUP_RES for every lookup
    why: later versions must be able to add types
    """
    _, client = await start_with_client(env)
    for id, type in enumerate((0, 10, 11, 100, 200, 255)):
        client.connection.send(Frame(type, b"later", b"\xc1" * (1000 * id)), detail="malformed")
        client.connection.send_bytes(encode_lookup(id), "a LOOKUP_REQ")
        await client.connection.receive("LOOKUP_RES", id=id, found=True)


@case("F-20", "FRAME-6", "ERROR-2", level=Level.STRICT, harm=Harm.PROTOCOL)
async def errors_are_reported_to_the_sender(env: CaseEnv) -> None:
    """A node reports an unknown type once per type, and reports a broken frame before it closes the connection.

    given: n1 is running
    when: a client sends type 200 twice and type 201 once; another client sends type 200, and then a name that
        is not UTF-8
    expect: two ERRORs UNKNOWN_FRAME_TYPE, and one for the other client; ERROR BAD_NAME, and then the connection
        is closed
    why: the peer's author needs to see the problem without being flooded with errors
    """
    scripted = await env.scripted()
    client = await scripted.client()
    other = await scripted.client()
    for type in (200, 200, 201):
        client.connection.send(Frame(type, b"", b""), detail="malformed")
    for _ in range(2):
        (await client.connection.receive("ERROR")).expect(code="UNKNOWN_FRAME_TYPE")
    await client.connection.ping()
    client.connection.inbox.expect_none("ERROR")
    other.connection.send(Frame(200, b"", b""), detail="malformed")
    (await other.connection.receive("ERROR")).expect(code="UNKNOWN_FRAME_TYPE")
    other.connection.send_bytes(b"\x02\x00\x01\xff\x00\x00\x00\x01\xc0", "a name that is not UTF-8")
    (await other.connection.receive("ERROR")).expect(code="BAD_NAME")
    await other.connection.expect_closed()


@case("F-11", "FRAME-8", "ERROR-3", harm=Harm.PROTOCOL, tools=("proc",))
async def connections_cut_within_a_frame_are_freed(env: CaseEnv) -> None:
    """A node releases the file descriptor of a connection closed mid-frame by FIN or RST.

    given: n1 follows n2
    when: sixty clients send half of an ACTOR_MSG and disconnect, every other one with a RST
    expect: at most 15 more open descriptors than before, which n1 may need for its own connections; n1 still
        answers n2
    why: a node that leaks descriptors eventually stops accepting connections
    """
    scripted, n2, _ = await follow_n2(env)
    most = descriptors(scripted.node.process.pid) + 15
    for number in range(60):
        connection = (await scripted.client()).connection
        connection.send_bytes(b"\x01\x00\x05$echo\x00\x00\x10\x00" + bytes(100), "half an ACTOR_MSG")
        await connection.drain()
        if number % 2:
            connection.reset()
        else:
            connection.finish()
            await connection.expect_closed()
    # A node may keep a half-closed connection for a while, so that a reset does not destroy its last frame.
    deadline = env.trace.now() + env.timeout
    while (open_now := descriptors(scripted.node.process.pid)) > most:
        if env.trace.now() > deadline:
            raise ExpectationFailed(
                f"at most {most} open descriptors within {env.timeout:.1f} s", f"{open_now}"
            )
        await asyncio.sleep(0.05)
    (await n2.ask(n2.append(1, (1, 1)))).expect(success=True)


@case("F-30", "FRAME-8", harm=Harm.PROTOCOL)
async def part_of_a_frame_has_no_effect(env: CaseEnv) -> None:
    """A truncated frame has no effect, even on the sender's next connection.

    given: n1 leads a single-node cluster
    when: a client sends $kv a whole put in a frame that announces one more byte, ends the stream and
        reconnects; once with a message and once with an ask
    expect: n1 closes the first connection and answers on the next one; the key has no value
    why: a frame is complete only when all of its declared length has arrived
    """
    scripted, client = await start_single_node(env)
    for frame in _padded_puts():
        client.connection.answers_pings = False  # a pong would complete the frame
        client.connection.send_bytes(frame.encode()[:-1], f"an {frame.kind} without its last byte")
        client.connection.finish()
        await client.connection.expect_closed("the connection to be closed after its stream ended")
        client.connection = await client.peer.dial(scripted.node.address, "n1", "actor")
        await _expect_no_put(client)


@case("F-21", "ERROR-1", harm=Harm.PROTOCOL)
async def errors_are_not_answered(env: CaseEnv) -> None:
    """A node does not answer an ERROR.

    given: n1 follows n2 in term 1
    when: n2 sends ERRORs with different codes, and malformed ones
    expect: no answer; the connection stays open, and n1 still follows n2
    why: two nodes that answer each other's errors never stop
    """
    scripted, n2, _ = await follow_n2(env)
    n2.raft.inbox.skip()
    for code in ("BAD_PAYLOAD", "FRAME_TOO_LARGE", "TWO_LEADERS", "NODE_ID_IN_USE", "FROM_A_LATER_VERSION"):
        n2.raft.send(message("ERROR", "", code=code, rule="RULE-1", text="you did something wrong"))
    for payload in (b"", b"\xc1", b"\xc0", b"\x80", b"\x81\xa4code\x01"):
        n2.raft.send(Frame(16, b"", payload), detail="malformed")
    await scripted.fence(n2)
    n2.raft.inbox.expect_none("ERROR")
    (await n2.ask(n2.append(1, (1, 1)))).expect(success=True, match_index=1)


@case("F-16", "PAYLOAD-5", "PAYLOAD-2", "PAYLOAD-3", "PAYLOAD-4", "FRAME-1", "FRAME-7", harm=Harm.PROTOCOL)
async def sent_frames_keep_their_schema(env: CaseEnv) -> None:
    """A node's frames match their schemas, repeat no fields, and never use a receive-only type.

    given: n2 and n3 elected n1
    when: a client sends puts, asks, lookups and an invalid frame; n2 acknowledges and refuses entries
    expect: every frame matches its schema, and no map has a duplicate key
    why: the specification does not say how to read a repeated key
    """
    for frame in await _collect_sent_frames(env):
        if frame.type in (10, 11):
            raise ExpectationFailed("no frame of the types 10 and 11", frame.kind, frame=frame)
        decode(frame)
        for node in _maps(read(frame.encode(), frame.payload_start)):
            keys = [frame.encode()[key.start : key.end] for key, _ in node.pairs]
            if len(set(keys)) < len(keys):
                raise ExpectationFailed(
                    "each key once in a map", repr(keys), frame=frame, start=node.start, end=node.end
                )


@case("F-25", "PAYLOAD-7", level=Level.STRICT, harm=Harm.PROTOCOL)
async def sent_frames_are_canonical(env: CaseEnv) -> None:
    """A node encodes frames canonically, with the shortest msgpack formats and the specified field order.

    given: n2 and n3 elected n1
    when: a client sends puts, asks, lookups and an invalid frame; n2 acknowledges and refuses entries
    expect: each frame has the bytes of the canonical form of its message
    why: then equal messages have equal bytes, and recordings can be compared
    """
    for frame in await _collect_sent_frames(env):
        canonical = encode(decode(frame))
        if canonical != frame:
            expected = f"the canonical form {canonical.encode().hex()}"
            raise ExpectationFailed(expected, f"{frame.encode().hex()}", frame=frame)


@case("F-26", "PEER-10", level=Level.STRICT, harm=Harm.LIVENESS, tools=("quickack",), tags=("timing",))
async def short_answers_are_not_delayed(env: CaseEnv) -> None:
    """A node sends a small response immediately, without waiting for the TCP ACK of the previous one.

    given: a client of n1 delays its TCP acknowledgments as long as possible
    when: the client asks $echo, and $sleep for 5 ms, in one segment; up to ten times
    expect: at least once, the second answer comes within 30 ms after the first
    why: with Nagle's algorithm it comes after 40 ms, and every commit is delayed as much
    """
    _, client = await start_with_client(env)
    gaps: list[float] = []
    for _ in range(10):
        client.connection.delay_tcp_acks()
        first = client.next_id()
        second = client.next_id()
        client.connection.send(
            message("ASK_REQ", "$echo", id=first, message=0),
            message("ASK_REQ", "$sleep", id=second, message=0.005),
        )
        await client.connection.receive("ASK_RES", id=first)
        began = env.trace.now()
        await client.connection.receive("ASK_RES", id=second)
        gaps.append(env.trace.now() - began)
        if gaps[-1] < 0.03:  # not scaled, because the 40 ms are a constant of the operating system
            return
    shown = ", ".join(f"{gap * 1000:.0f}" for gap in gaps)
    raise ExpectationFailed(
        "the second answer within 30 ms after the first, at least once in ten tries", f"after {shown} ms"
    )


async def _collect_sent_frames(env: CaseEnv) -> list[Frame]:
    """Start the node as a leader, provoke frames of many types, and return all frames that it sent."""
    scripted, n2, _ = await start_as_leader(env)
    client = await scripted.client()
    await _send_requests(client)
    received = await n2.requests.receive("APPEND_ENTRIES_REQ")
    n2.answer(received, success=False, match_index=0)
    await n2.requests.receive("APPEND_ENTRIES_REQ")
    (await n2.ask(n2.request_vote(0, (0, 0), scripted.members))).expect(vote_granted=False)
    (await n2.ask(n2.append(0, (0, 0)))).expect(success=False)
    return [each.frame for each in env.trace if isinstance(each, Sent) and each.source == "n1"]


async def _send_requests(client: Client) -> None:
    """Send asks, lookups, a write and a frame of an unknown type, to provoke a variety of responses."""
    await client.value("$echo", {"a": [1, 2.5, None, True, "x", b"y"]})
    await client.lookup("$echo")
    await client.lookup("nobody")
    (await client.ask("nobody", 1)).expect(code="ACTOR_NOT_FOUND")
    client.send_ask("$kv", {"op": "put", "key": "k", "value": 1})
    client.connection.send(Frame(200, b"", b""), detail="malformed")
    await client.connection.ping()


def _maps(root: Node) -> Iterator[Node]:
    """Yield every map in a parsed msgpack value, at any depth."""
    todo: list[Any] = [root]
    while todo:
        node: Node = todo.pop()
        todo += node.children
        if node.kind == "map":
            yield node
