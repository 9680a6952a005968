"""Cases that send the valid golden vectors to a live node: it must accept them and answer correctly."""

from dataclasses import replace
from typing import Any, Final

from conformance.case import Harm, case
from conformance.cases.common.steps import FENCE_PING_ID
from conformance.cases.common.vectors import (
    has_extension_value,
    refusal_codes,
    start_vector_cluster,
    with_vector,
)
from conformance.harness.connection import Connection
from conformance.harness.env import CaseEnv
from conformance.harness.vectors import Vector, valid
from conformance.outcome import ExpectationFailed
from conformance.wire.describe import summary
from conformance.wire.message import Message, decode
from conformance.wire.msgpack_writer import Raw
from conformance.wire.value import pack

RESPONSE_KINDS: Final = {
    "LOOKUP_REQ": "LOOKUP_RES",
    "ASK_REQ": "ASK_RES",
    "VOTE_REQUEST": "VOTE_RESPONSE",
    "PRE_VOTE_REQUEST": "PRE_VOTE_RESPONSE",
    "APPEND_ENTRIES_REQ": "APPEND_ENTRIES_RES",
    "INSTALL_SNAPSHOT_REQ": "INSTALL_SNAPSHOT_RES",
}
"""The kind of response that each kind of request calls for."""


async def expect_accepted(env: CaseEnv, connection: Connection, vector: Vector) -> None:
    """Send a valid golden vector, and require the node to decode it and, if it is a request, to answer it."""
    frame = vector.frame
    assert frame is not None, vector.id
    decoded = decode(frame)
    before = len(connection.inbox.all)
    if len(vector.chunks) == 1:
        connection.send(frame)
    else:
        for chunk in vector.chunks:
            connection.send_bytes(chunk, f"a piece of vector {vector.id}")
            await connection.drain()
    try:
        await _expect_answer(env, connection, decoded)
        await connection.ping(FENCE_PING_ID)
    except ExpectationFailed as failure:
        raise with_vector(vector, failure) from None
    for received in connection.inbox.all[before:]:
        if received.kind == "ERROR" and received["code"] in ("BAD_PAYLOAD", "BAD_NAME", "UNKNOWN_FRAME_TYPE"):
            raise with_vector(vector, received.failure("no ERROR", summary(received.message)))


async def _expect_answer(env: CaseEnv, connection: Connection, decoded: Message) -> None:
    """Require the response that the message `decoded` calls for, if there is one."""
    if decoded.kind == "PING" and not decoded["pong"]:
        await connection.receive("PING", id=decoded["id"], pong=True)
    elif decoded.kind == "LOOKUP_REQ":
        (await connection.receive("LOOKUP_RES", id=decoded["id"])).expect(found=False)
    elif decoded.kind == "ASK_REQ" and decoded.get("timeout_ms") != 0:  # a timeout of 0 needs no answer
        answer = await connection.receive("ASK_RES", id=decoded["id"])
        excuses = frozenset({"UNKNOWN_TYPE"})  # some vectors have unknown types
        if has_extension_value(pack(decoded["message"])):
            excuses = refusal_codes(env, excuses)
        if answer.get("code") not in excuses:
            answer.expect(code="ACTOR_NOT_FOUND")
    elif decoded.kind in RESPONSE_KINDS and decoded.kind != "ASK_REQ":
        (await connection.receive(RESPONSE_KINDS[decoded.kind], seq=decoded["seq"])).expect(
            request_term=decoded["term"]
        )


@case("F-01", "FRAME-1", "FRAME-2", "FRAME-7", "PEER-8", "ERROR-1", "MSG-3", "MSG-7", harm=Harm.PROTOCOL)
async def valid_vectors_are_accepted(env: CaseEnv) -> None:
    """A node accepts the golden frames however they are fragmented, and answers the requests.

    given: n3 is a member
    when: n1 sends the vectors in the files frames, control, asking and lookups
    expect: pings, lookups and asks are answered with their ids; no ERROR; the connection stays open
    why: two implementations interoperate only if they agree on byte order, lengths and formats
    hint: see spec/vectors/README.md; `conformance explain` shows the rules of a vector
    """
    env.setup.end()  # the handshake is the first test of the frame format
    _, n1 = await start_vector_cluster(env)
    for vector in valid("frames", "control", "asking", "lookups"):
        if vector.uses_default_limits and "SESSION-8" not in vector.rules:  # these frames need a capability
            await expect_accepted(env, n1.raft, vector)


@case("F-12", "PAYLOAD-3", "PAYLOAD-4", harm=Harm.PROTOCOL)
async def msgpack_widths_are_equal(env: CaseEnv) -> None:
    """An integer, str, map or array means the same in every msgpack format that can hold it.

    given: n3 is a member in term 6
    when: n1 sends vectors and values in longer formats than necessary
    expect: the same answers as for the shortest formats
    why: some libraries encode an integer at the width of its variable's type
    hint: decode by kind, not by the first byte
    """
    _, n1 = await start_vector_cluster(env, term=6)
    for vector in valid("lookups", "control", "raft-votes", "asking"):
        if {"PAYLOAD-3", "PAYLOAD-4", "PAYLOAD-7"} & set(vector.rules) and vector.id != "VOTE-LARGEST":
            await expect_accepted(env, n1.raft, vector)
    wide = {
        "cc": [b"\xcc\x05", b"\xcd\x00\x05", b"\xce" + bytes(3) + b"\x05", b"\xcf" + bytes(7) + b"\x05"],
        "d0": [b"\xd0\x05", b"\xd1\x00\x05", b"\xd2" + bytes(3) + b"\x05", b"\xd3" + bytes(7) + b"\x05"],
    }
    for formats in wide.values():
        for five in formats:
            received = await n1.ask(replace(n1.request_vote(0, (0, 0), ()), fields=_old_vote(five)))
            received.expect(request_term=5, vote_granted=False, term=6)


def _old_vote(term: bytes) -> dict[str, Any]:
    """Return the fields of a VOTE_REQUEST whose term is encoded as exactly the msgpack bytes `term`."""
    members = [["n1", bytes(16)], ["n2", bytes(16)], ["n3", bytes(16)]]
    rest = {"last_log_index": 9, "last_log_term": 4, "formation": False, "members": members}
    return {"term": Raw(term), **rest}


@case("F-14", "PAYLOAD-1", harm=Harm.PROTOCOL)
async def unknown_keys_are_ignored(env: CaseEnv) -> None:
    """A node ignores unknown fields in a payload, whatever they contain.

    given: n3 is a member in term 6
    when: n1 sends the vectors with unknown fields; n2, the leader, sends a heartbeat with some
    expect: the same answers as without these fields
    why: otherwise no later version could add a field
    """
    scripted, n1 = await start_vector_cluster(env, term=6)
    for vector in valid("lookups", "raft-append", "asking"):
        if "PAYLOAD-1" in vector.rules:
            await expect_accepted(env, n1.raft, vector)
    _, n2 = scripted.peers
    beat = n2.append(6, (2, 1))
    later = {
        "zone": "eu",
        "later": [{"a": 1}],
        "ext": Raw(b"\xd4\x63\x00"),
        "deep": Raw(b"\x91" * 200 + b"\xc0"),
    }
    (await n2.ask(replace(beat, fields={**beat.fields, **later}))).expect(success=True, match_index=2)


@case("F-17", "HELLO-1", "HELLO-4", "HELLO-5", "HELLO-10", "PEER-7", "PAYLOAD-1", harm=Harm.PROTOCOL)
async def valid_hellos_are_answered(env: CaseEnv) -> None:
    """A node answers each hello of the golden vectors in its lane, and accepts all peer lists.

    given: n3 runs
    when: each hello of the vectors arrives on its own connection, with or without the optional revision;
        then the peer lists arrive on one
    expect: a hello in the same lane each time; no ERROR
    why: a node that refuses valid hellos finds no peers
    """
    scripted = await env.scripted(launch=env.launch("n3"), joins_any_cluster=True)
    n1 = scripted.peers[0]
    for vector in valid("meeting"):
        if not vector.is_hello or vector.id == "HELLO-EMPTY-CLUSTER":  # it names another cluster
            continue
        assert vector.frame is not None
        decoded = decode(vector.frame)
        sender = n1 if decoded.name == "n1" else env.peer(decoded.name)
        connection = await sender.connect(scripted.node.address, "n3")
        connection.send(vector.frame)
        try:
            (await connection.receive("PEER_LIST.hello")).expect(lane=decoded["lane"])
        except ExpectationFailed as failure:
            raise with_vector(vector, failure) from None
        await connection.close()
    connection = await n1.dial(scripted.node.address, "n3")
    for vector in valid("meeting"):
        if not vector.is_hello:
            await expect_accepted(env, connection, vector)


@case("F-18", "PAYLOAD-3", "TERM-2", "SNAP-1", harm=Harm.PROTOCOL)
async def every_valid_raft_request_is_answered(env: CaseEnv) -> None:
    """A node answers each Raft request of the golden vectors, with the request's seq and term.

    given: n3 is a member in term 6. The vectors are of term 5, except one of term 2^63-1
    when: n1, which does not lead, sends the Raft vectors, including responses and TIMEOUT_NOW
    expect: a refusal of each request with its seq and request_term; everything else is ignored
    why: a node that does not understand a request never answers it, and the sender repeats it forever
    """
    _, n1 = await start_vector_cluster(env, term=6)
    chosen = valid("raft-append", "raft-snapshots", "raft-transfer", "raft-votes")
    for vector in sorted(
        chosen, key=lambda each: each.id == "VOTE-LARGEST"
    ):  # last: it raises the term to the maximum
        await expect_accepted(env, n1.raft, vector)
