"""Cases that send invalid golden vectors to a live node, which must ignore them or close the connection."""

from collections.abc import Iterable
from dataclasses import replace

from conformance.case import Harm, case
from conformance.cases.common.steps import FENCE_PING_ID
from conformance.cases.common.vectors import expect_untouched, refusal_codes, start_vector_cluster, with_vector
from conformance.harness.connection import Connection, Received
from conformance.harness.env import CaseEnv
from conformance.harness.vectors import Vector, invalid
from conformance.outcome import ExpectationFailed
from conformance.wire.describe import summary
from conformance.wire.message import check, encode, message
from conformance.wire.msgpack_writer import Raw
from conformance.wire.value import pack


@case(
    "F-13",
    "PAYLOAD-2",
    "PAYLOAD-3",
    "PAYLOAD-4",
    "FORM-8",
    "APPEND-9",
    "PAYLOAD-1",
    "ERROR-3",
    harm=Harm.PROTOCOL,
    seconds=120,
)
async def malformed_fields_have_no_effect(env: CaseEnv) -> None:
    """A payload with a missing, mistyped or oversized field has no effect.

    given: n3 is a member in term 1, and its log ends at (2, 1)
    when: n1 sends the vectors in the files fields and raft that must not close the connection
    expect: no answer but an ERROR with one of the vector's error codes; the connection stays open; term, vote
        and log do not change
    why: languages convert wrong values differently; in some, true equals 1
    hint: check the kind of each field before you use any of them
    """
    scripted, n1 = await start_vector_cluster(env)
    await expect_no_effect(n1.raft, invalid("fields", "raft"))
    await expect_untouched(scripted)


@case("F-15", "FRAME-5", "PAYLOAD-6", "PAYLOAD-2", "VALUE-1", "ERROR-3", harm=Harm.PROTOCOL)
async def invalid_msgpack_has_no_effect(env: CaseEnv) -> None:
    """A payload that is not exactly one msgpack value, or is nested too deep, is BAD_PAYLOAD.

    given: n3 is a member in term 1, and its log ends at (2, 1)
    when: n1 sends the vectors in the file msgpack
    expect: no answer but an ERROR or ASK_RES with one of the vector's error codes; the connection stays open
    why: depth can exhaust the stack, and announced lengths can exhaust the memory
    """
    scripted, n1 = await start_vector_cluster(env)
    vectors = invalid("msgpack")
    if not env.settings.expects("extensions"):  # the node need not look into extension values
        vectors = [vector for vector in vectors if "VALUE-13" not in vector.rules]
    await expect_no_effect(n1.raft, vectors)
    await expect_untouched(scripted)


@case("F-19", "VALUE-2", "VALUE-4", "VALUE-6", "VALUE-7", "VALUE-13", "MSG-3", harm=Harm.SECURITY)
async def invalid_values_are_refused(env: CaseEnv) -> None:
    """An ask whose message cannot be decoded is answered with UNKNOWN_TYPE or BAD_MESSAGE.

    given: n3 is a member
    when: n1 asks $echo with the values of the file values, and with 20,000 bytes and a map that has 1 and true
    expect: ASK_RES with one of the vector's error codes, or with UNKNOWN_TYPE if it names a type, and then with
        BAD_MESSAGE; the connection stays open
    why: a silently misread value, such as a wrong date, is worse than an error, and an unanswered ask is hard
        to debug
    """
    _, n1 = await start_vector_cluster(env)
    for at, vector in enumerate(invalid("values")):
        frame = vector.frame
        assert frame is not None
        if frame.kind == "ACTOR_MSG":
            n1.raft.send(replace(frame, name=b"$echo"), detail="malformed")
            continue
        marked = frame.payload.replace(b"\xa2id\x01", b"\xa2id" + pack(1000 + at), 1)
        n1.raft.send(replace(frame, name=b"$echo", payload=marked), detail="malformed")
        received = await n1.raft.receive("ASK_RES", "ERROR")
        codes = vector.codes | {"UNKNOWN_TYPE"} if b"shop." in frame.payload else vector.codes
        codes = refusal_codes(env, codes)
        if received.get("code") not in codes or received.get("id", 1000 + at) != 1000 + at:
            wanted = f"an ASK_RES to {1000 + at} with {' or '.join(sorted(codes))}"
            raise with_vector(vector, received.failure(wanted, summary(received.message)))
    large = Raw(b"\x92" + pack(bytes(20_000)) + b"\x82\x01\x01\xc3\x02")
    n1.raft.send(message("ASK_REQ", "$echo", id=1, message=large), detail="malformed")
    (await n1.raft.receive("ASK_RES", id=1)).expect(code="BAD_MESSAGE")  # VALUE-6, however large the value is
    await n1.raft.ping(FENCE_PING_ID)


@case(
    "F-23", "HELLO-1", "HELLO-5", "HELLO-4", "HELLO-3", "PAYLOAD-2", "ERROR-3", harm=Harm.PROTOCOL, seconds=120
)
async def malformed_hellos_close(env: CaseEnv) -> None:
    """A connection that does not begin with a valid hello is closed without a hello in answer.

    given: n3 is a member
    when: the first frames of the invalid vectors arrive, each on its own connection
    expect: n3 closes the connection, possibly after an ERROR, and still answers n1 and n2
    why: without a valid hello, the node does not know its peer
    """
    scripted, _ = await start_vector_cluster(env)
    n9 = env.peer("n9")
    for vector in invalid("fields", "first", "frames"):
        if not vector.is_hello or not vector.uses_default_limits:
            continue
        connection = await n9.connect(scripted.node.address, "n3")
        connection.send_bytes(vector.wire, f"vector {vector.id}")
        await expect_closed(connection, vector)
        await connection.close()
    await expect_untouched(scripted)


@case("F-10", "FRAME-3", "FRAME-4", "FRAME-8", "ERROR-3", harm=Harm.PROTOCOL)
async def broken_frames_close_the_connection(env: CaseEnv) -> None:
    """A frame that cannot be read closes its connection; a frame of an unknown type does not.

    given: n3 is a member
    when: clients send the vectors in the file frames, each on its own connection. Others send three frame
        types with names that are invalid UTF-8: a surrogate, an overlong encoding, and a truncated
        character
    expect: n3 closes the connection for a bad name, for a frame over the limit and at the end of the stream;
        otherwise it stays open
    why: after a wrong length, the start of the next frame is unknown
    """
    scripted, _ = await start_vector_cluster(env)
    for vector in invalid("frames"):
        if vector.is_hello or not vector.uses_default_limits:
            continue
        connection = (await scripted.client()).connection
        if not vector.closes:
            await expect_no_effect(connection, [vector])
            continue
        connection.send_bytes(vector.wire, f"vector {vector.id}")
        if not vector.codes:  # the stream ends
            connection.finish()
        await expect_closed(connection, vector)
    for content in (
        message("LOOKUP_REQ", "", id=1),
        message("PING", "", id=1, pong=False),
        message("HEARTBEAT", ""),
    ):
        for name in (b"\xed\xa0\x80", b"\xc0\x80", b"a\xe2\x98"):
            connection = (await scripted.client()).connection
            what = f"a {content.kind} with the name {name!r}"
            connection.send_bytes(replace(encode(content), name=name).encode(), what)
            await connection.expect_closed(f"the connection to be closed for {what}")
    await expect_untouched(scripted)


async def expect_closed(connection: Connection, vector: Vector) -> None:
    """Require the node to close `connection`, sending at most an error that applies to the invalid `vector`."""
    before = len(connection.inbox.all) if connection.hello is not None else 0
    try:
        await connection.expect_closed()
        for received in connection.inbox.all[before:]:
            _expect_code(received, applicable_codes(vector))
    except ExpectationFailed as failure:
        raise with_vector(vector, failure) from None


async def expect_no_effect(connection: Connection, chosen: Iterable[Vector]) -> None:
    """Send invalid golden vectors, and require the node to reply only with errors and keep the connection open.

    Vectors that must close the connection, or that do not apply to every node, are skipped.
    """
    for vector in chosen:
        if vector.closes or not vector.uses_default_limits:
            continue
        frame = vector.frame
        assert frame is not None
        before = len(connection.inbox.all)
        connection.send(frame, detail="malformed")
        try:
            await connection.ping(FENCE_PING_ID)
            for received in connection.inbox.all[before:]:
                if not (received.kind == "PING" and received["pong"] and received["id"] == FENCE_PING_ID):
                    _expect_code(received, applicable_codes(vector))
        except ExpectationFailed as failure:
            raise with_vector(vector, failure) from None


def applicable_codes(vector: Vector) -> frozenset[str]:
    """Return the error codes with which a node may answer an invalid golden vector (ERROR-2).

    They include the vector's own codes and the code of every other rule that its frame violates.
    """
    frame = vector.frame
    if frame is None or not vector.codes:
        return vector.codes
    has_value = frame.kind in ("ACTOR_MSG", "ASK_REQ", "ASK_RES")
    codes = vector.codes | {problem.code for problem in check(frame, first=vector.is_hello)}
    return codes | {"BAD_PAYLOAD", "BAD_MESSAGE"} if has_value else codes


def _expect_code(received: Received, codes: frozenset[str]) -> None:
    """Require a frame to be an ERROR or ASK_RES with one of `codes`, or routine traffic such as a ping."""
    content = received.message
    if content.kind in ("PEER_LIST.peers", "APPEND_ENTRIES_REQ") or (
        content.kind == "PING" and not content["pong"]
    ):
        return
    if content.kind not in ("ERROR", "ASK_RES") or content.get("code") not in codes:
        wanted = " or ".join(sorted(codes)) or "no code at all"
        raise received.failure(f"nothing, or an ERROR or ASK_RES with {wanted}", summary(content))
