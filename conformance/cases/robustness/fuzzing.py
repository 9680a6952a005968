"""Fuzzing cases: randomly corrupted frames have no effect and do not crash the node (X-11, X-13)."""

from dataclasses import replace
from random import Random
from typing import Any, Final

from conformance.case import Harm, case
from conformance.cases.common.steps import expect_ignored
from conformance.cases.common.vectors import expect_untouched, start_vector_cluster
from conformance.harness.env import CaseEnv
from conformance.harness.vectors import valid
from conformance.outcome import ExpectationFailed
from conformance.wire.frame import Frame
from conformance.wire.message import check
from conformance.wire.msgpack_reader import Node, PackedError, read
from conformance.wire.value import pack

FILES: Final = (
    "control",
    "asking",
    "lookups",
    "raft-append",
    "raft-snapshots",
    "raft-votes",
    "values-extensions",
    "values-plain",
)
INTERESTING: Final = bytes.fromhex("00017f80a0c0c1c2c3c4c7cacbcccfd3d4d8d9dbdcdddedfe0ff")
"""The msgpack type bytes that the fuzzer inserts: every kind of value, and the bounds of each range."""
_KINDS: Final[tuple[Any, ...]] = (
    *(None, True, False, 0, 1, -1, 2**63, 2**64 - 1, 1.0),
    *("", "id", b"", bytes(16), [], {}, (1,), {1: 2}),
)
REPLACEMENTS: Final = [pack(value) for value in _KINDS]
"""Encoded values of every msgpack type, which the fuzzer substitutes for values in a payload."""


def seed_frames() -> list[Frame]:
    """Return the fuzzer's inputs: the frames of all valid golden vectors with a payload under 600 bytes."""
    frames = [vector.frame for vector in valid(*FILES)]
    return [frame for frame in frames if frame is not None and len(frame.payload) < 600]


def mutate(frame: Frame, rng: Random) -> Frame:
    """Return a copy of `frame` with payload bytes changed, removed, added or repeated, or a value replaced."""
    payload = bytearray(frame.payload)
    for _ in range(rng.choice((1, 1, 1, 2, 4))):
        at = rng.randrange(len(payload) + 1)
        match rng.randrange(8):
            case 0 if at < len(payload):
                payload[at] ^= 1 << rng.randrange(8)
            case 1 if at < len(payload):
                payload[at] = rng.choice(INTERESTING)
            case 2:
                del payload[at : at + rng.choice((1, 1, 4, 16))]
            case 3:
                payload[at:at] = rng.choices(INTERESTING, k=rng.choice((1, 2, 9)))
            case 4:
                payload[at:at] = payload[max(0, at - 8) : at]
            case _:
                payload = with_replaced_value(bytes(payload), rng)
    return replace(frame, payload=bytes(payload))


def with_replaced_value(payload: bytes, rng: Random) -> bytearray:
    """Return `payload` with a random value or map key replaced, or unchanged if it is not valid msgpack."""
    nodes: list[Node] = []
    try:
        todo = [read(payload)]
    except PackedError:
        return bytearray(payload)
    while todo:
        nodes.append(todo.pop())
        todo += nodes[-1].children
    node = rng.choice(nodes)
    return bytearray(payload[: node.start] + rng.choice(REPLACEMENTS) + payload[node.end :])


def is_malformed(frame: Frame) -> bool:
    """Return whether every conforming node must reject `frame`.

    This is false where the specification lets nodes differ: for text that is not UTF-8 (PAYLOAD-1), for
    repeated keys (PAYLOAD-5), and for invalid keys in the maps of log entries.
    """
    problems = check(frame)
    if any((problem.stage, problem.rule) == ("msgpack", "PAYLOAD-4") for problem in problems):
        return False
    return any(not (problem.rule == "PAYLOAD-1" and problem.path) for problem in problems) and not (
        repeats_a_key(frame.payload)
    )


def repeats_a_key(payload: bytes) -> bool:
    """Return whether any map in `payload`, or in msgpack nested in its binary values, has a duplicate key.

    The result is false if the payload is not valid msgpack.
    """
    try:
        todo = [read(payload)]
    except PackedError:
        return False
    while todo:
        node = todo.pop()
        todo += node.children
        keys = [(key.kind, key.value) for key, _ in node.pairs] if node.kind == "map" else []
        if len(set(keys)) < len(keys):
            return True
        if node.kind == "bin" and isinstance(node.value, bytes) and repeats_a_key(node.value):
            return True
    return False


@case("X-11", "PAYLOAD-2", "PAYLOAD-6", "FRAME-5", "VALUE-4", "ERROR-3", harm=Harm.CRASH, seconds=120)
async def damaged_payloads_have_no_effect(env: CaseEnv) -> None:
    """A frame with a malformed payload has no effect, however slight the corruption.

    given: n3 is a member in term 1, and its log ends at (2, 1)
    when: n1 sends three thousand randomly corrupted golden vectors, twenty at a time, skipping any that are
        still valid
    expect: no response other than ERROR frames and error codes; the connection stays open; term, vote and log
        do not change
    why: fuzzing finds bugs that handwritten tests miss
    hint: the same seed reproduces the same frames; the trace contains them
    """
    scripted, n1 = await start_vector_cluster(env)
    chosen = seed_frames()
    count = 0
    while count < 3000:
        mutants = [mutate(env.rng.choice(chosen), env.rng) for _ in range(20)]
        if broken := [frame for frame in mutants if is_malformed(frame)]:
            await expect_ignored(n1.raft, broken)
            count += len(broken)
    await expect_untouched(scripted)


@case("X-13", "FRAME-4", "FRAME-8", "ERROR-3", harm=Harm.CRASH, seconds=120)
async def corrupt_stream_affects_only_its_connection(env: CaseEnv) -> None:
    """Corruption anywhere in a stream, including length fields, affects only that connection.

    given: n3 is a member in term 1
    when: eighty clients send a hello, send ten valid frames with one to four changed bytes, and close the
        connection
    expect: n3 closes their connections; n3 still answers n1 and n2; term, vote and log do not change
    why: after a corrupt length, every later byte is misinterpreted
    """
    scripted, _ = await start_vector_cluster(env)
    harmless = [frame for frame in seed_frames() if frame.kind in ("PING", "LOOKUP_REQ", "ACTOR_MSG", "ERROR")]
    for _ in range(80):
        connection = (await scripted.client()).connection
        stream = bytearray(b"".join(frame.encode() for frame in env.rng.choices(harmless, k=10)))
        for _ in range(env.rng.randrange(1, 5)):
            stream[env.rng.randrange(len(stream))] = env.rng.choice(INTERESTING)
        connection.send_bytes(bytes(stream), "ten frames with damaged bytes")
        connection.finish()
        await connection.expect_closed("the connection to be closed after its stream ended")
    if not scripted.node.runs:
        raise ExpectationFailed("the node to keep running", "its process exited")
    await expect_untouched(scripted)
