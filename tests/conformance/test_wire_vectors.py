"""The suite's codec and the library's independent codec both agree with every golden vector."""

import pytest

from conformance._protocol import ASK_HANDLED, ERROR_CLOSES
from conformance.wire.describe import hexdump, summary, tree
from conformance.wire.frame import FrameError
from conformance.wire.message import PayloadError, check, decode, encode
from conformance.wire.value import Dataclass, pack, value_in
from tests.conformance.golden import (
    INVALID,
    VALID,
    Vector,
    exact,
    exact_fields,
    frame_of,
    from_json,
    id_of,
    known_fields,
    wire_of,
)
from tests.support import for_each

FOR_CLASSES = {
    "BAD-VALUE-ENUM-AS-DATACLASS",
    "BAD-VALUE-DATACLASS-AS-ENUM",
    "BAD-VALUE-ENUM-VALUE",
    "BAD-VALUE-MEMBER-NAME",
    "BAD-VALUE-MISSING-FIELD",
    "BAD-VALUE-OPTIONAL-RENAMED",
    "BAD-VALUE-POST-INIT",
    "BAD-VALUE-REPLY-RENAMED",
    "BAD-VALUE-UNKNOWN-FIELD",
}
"""Vectors that are invalid only for the classes they name, which the suite's codec does not have."""
FOR_ZONES = {"BAD-VALUE-DATETIME-NOWHERE"}
"""Vectors that are invalid only according to a time zone database."""
FOR_TYPES = {"BAD-VALUE-MESSAGE-UNKNOWN"} | {v["id"] for v in INVALID if v["error"] == ["UNKNOWN_TYPE"]}
"""Vectors that are invalid only because a type is not registered. The suite's codec has no registry."""
BEYOND_A_CODEC = FOR_CLASSES | FOR_ZONES | FOR_TYPES

STAGES = {"frame": "frame", "msgpack": "msgpack", "schema": "schema", "semantic": "value"}


def is_first(vector: Vector) -> bool:
    return vector.get("form") == "hello"


def unmarked(value):
    """Return `value` with the optional fields of its dataclasses turned into ordinary ones."""
    if isinstance(value, list):
        return [unmarked(item) for item in value]
    if not isinstance(value, Dataclass):
        return value
    fields = {
        name.removesuffix("?"): value_in(item) if name.endswith("?") else item
        for name, item in value.fields.items()
    }
    return Dataclass(value.tag, fields)


def test_golden_vectors_exist() -> None:
    """The vector folder is not empty, which would make the tests parametrized over it pass vacuously."""
    assert len(VALID) > 200
    assert len(INVALID) > 600


@for_each("vector", VALID, ids=id_of)
def test_a_valid_vector_means_what_its_json_says(vector: Vector) -> None:
    """A valid vector decodes to its JSON, and a canonical one also encodes back to the same bytes."""
    frame = frame_of(vector)
    assert frame is not None
    assert frame.encode() == wire_of(vector)
    message = decode(frame, first=is_first(vector))
    assert (frame.type, message.name) == (vector["frame"]["type"], vector["frame"]["name"])
    assert check(frame, first=is_first(vector)) == []
    assert encode(message) == frame or not vector["canonical"]
    assert "\n" not in summary(message)
    assert [line.path for line in tree(frame)[:2]] == ["type", "name_length"]
    payload = vector["frame"]["payload"]
    if message.kind == "HEARTBEAT":
        assert message["payload"] == frame.payload
    elif "plain" in vector:
        assert pack(unmarked(message["message"])).hex() == vector["plain"]
    elif isinstance(payload, dict) and "$msgpack" in payload:
        assert (encode(message).payload == bytes.fromhex(payload["$msgpack"])) is vector["canonical"]
    elif message.kind == "ACTOR_MSG":
        assert exact(message["message"]) == exact(from_json(payload))
    else:
        expected = known_fields(message, from_json(payload))
        assert exact_fields(message) == {name: exact(value) for name, value in expected.items()}


@for_each("vector", [v for v in INVALID if v["id"] not in BEYOND_A_CODEC], ids=id_of)
def test_an_invalid_vector_fails_at_its_stage_with_its_code(vector: Vector) -> None:
    stage, code = mistake(vector)
    assert stage == STAGES[vector["stage"]]
    assert not vector["error"] or code in vector["error"]  # The list is empty if no error is sent.
    closes = code is None or ERROR_CLOSES.get(code, code not in ASK_HANDLED) or is_first(vector)
    assert vector["connection"] == ("close" if closes else "keep")


def mistake(vector: Vector) -> tuple[str, str | None]:
    """Return the stage and code of a vector's decoding error. The code is None if the stream just ends."""
    try:
        frame = frame_of(vector)
        if frame is None:
            return "frame", None
        decode(frame, first=is_first(vector))
    except FrameError as error:
        return "frame", error.code
    except PayloadError as error:
        shown = hexdump(wire_of(vector), error.start, error.end, error.path)
        return error.stage, error.code if "^" in shown else "no carets"
    pytest.fail("it is read as if nothing were wrong with it")


@for_each("vector", [v for v in INVALID if v["id"] in BEYOND_A_CODEC], ids=id_of)
def test_vectors_that_need_a_class_or_time_zone_data_to_reject_are_decoded(vector: Vector) -> None:
    """The suite's codec keeps type names without instantiating them (VALUE-2), so these vectors round-trip."""
    frame = frame_of(vector)
    assert frame is not None
    message = decode(frame, first=False)
    assert encode(message) == frame or vector["id"] == "BAD-VALUE-TABLE-UNKNOWN-TYPE"  # it is expanded
