"""The seed frames that the fuzzer mutates: golden vectors, and random Raft exchanges between two nodes."""

import random
from functools import cache
from typing import Any, Final

from conformance.harness.vectors import vectors
from conformance.wire.frame import Frame
from conformance.wire.message import encode_configuration
from conformance.wire.structs import Entry, Server
from tests.conformance.valid_messages import built

_SERVERS: Final = (Server("n1", bytes(16)), Server("n2", bytes([1] * 16)))
_CONFIGURATION: Final = encode_configuration(bytes(16), _SERVERS)
_CONFIGURATIONS: Final = (
    *[_CONFIGURATION] * 4,
    *[encode_configuration(bytes(16), _SERVERS, outgoing=_SERVERS[:1], learners=_SERVERS[1:])] * 2,
    encode_configuration(bytes(16), _SERVERS[::-1]),
    encode_configuration(bytes(15), _SERVERS),
    _CONFIGURATION[:-1],
    _CONFIGURATION + b"x",
    b"\xc1",
    b"",
)
"""Encoded cluster configurations, both valid and invalid."""


@cache
def golden(prefix: str = "") -> list[list[Frame]]:
    """Return the short frames of each golden vector file whose name starts with `prefix`, such as
    `invalid/values`.
    """
    files: dict[str, list[Frame]] = {}
    for vector in vectors():
        if vector.file.startswith(prefix) and len(vector.wire) < 2000 and (frame := vector.frame):
            files.setdefault(vector.file, []).append(frame)
    return [*files.values()]


def some_frames(rng: random.Random) -> list[Frame]:
    """Pick one to three random golden frames. About two thirds of the vector files contain valid frames."""
    return [rng.choice(file) for file in rng.choices(golden(), k=rng.randint(1, 3))]


def odd_value(rng: random.Random) -> Any:
    """Generate an unusual or invalid user value, possibly nested, in the JSON format of `json_frames`."""
    if rng.random() < 0.7:
        file = rng.choice(golden(rng.choice(("valid/values", "invalid/values"))))
        return {"$msgpack": rng.choice(file).payload.hex()}
    inner = odd_value(rng)
    shapes = ([1, inner], {"a": inner}, {"$map": [[inner, 1]]}, ["a:B", inner], ["a:B", {"x": inner}])
    shape = rng.choice(shapes)
    return shape if rng.random() < 0.3 else {"$ext": {"code": rng.randint(-1, 15), "body": shape}}


def large_frame(rng: random.Random, size: int) -> bytes:
    """Encode an InstallSnapshot request with a chunk of about `size` bytes."""
    return built("INSTALL_SNAPSHOT_REQ", size=1 << 21, data=bytes(size + rng.randrange(2)), done=False).encode()


def conversation(rng: random.Random) -> list[tuple[str, str, Frame]]:
    """Generate random votes, appends and snapshots between two nodes, as (sender, receiver, frame) tuples."""
    sent = [(node, built("PEER_LIST.hello", node, store_id=store)) for node, store in _SERVERS]
    index = 0
    seq = 0
    for _ in range(rng.randint(1, 3)):
        leader, other = rng.choice((("n1", "n2"), ("n2", "n1")))
        term = rng.randint(1, 3)
        for kind in rng.choices(("VOTE", "APPEND_ENTRIES", "INSTALL_SNAPSHOT"), (3, 4, 1), k=rng.randint(1, 5)):
            seq += 1
            base: dict[str, Any] = {"term": term, "seq": seq}
            answer = base | {"request_term": term}
            match kind:
                case "VOTE":
                    log = {"last_log_index": index, "last_log_term": min(term, index)}
                    ask = {**log, "formation": not index, "members": _SERVERS}
                    sent.append((leader, built("VOTE_REQUEST", leader, **base, **ask)))
                    granted = rng.random() < 0.8
                    sent.append((other, built("VOTE_RESPONSE", other, **answer, vote_granted=granted)))
                case "APPEND_ENTRIES":
                    first = rng.randint(0, index)
                    entries = [Entry(term, "noop", b"") for _ in range(rng.randint(0, 2))]
                    if not first:
                        entries.insert(0, Entry(term, "members", rng.choice(_CONFIGURATIONS)))
                    log = {"prev_log_index": first, "prev_log_term": term if first else 0}
                    index = max(index, first + len(entries))
                    commit = rng.randint(0, index)
                    ask = {**log, "entries": entries, "leader_commit": commit}
                    sent.append((leader, built("APPEND_ENTRIES_REQ", leader, **base, **ask)))
                    match = {"success": rng.random() < 0.8, "match_index": rng.randint(0, index)}
                    hint = {} if match["success"] else {"conflict_index": rng.randint(1, 3)}
                    sent.append((other, built("APPEND_ENTRIES_RES", other, **answer, **match, **hint)))
                case _:
                    last = {"last_included_index": index + 1, "last_included_term": term}
                    ask = {**last, "members": _SERVERS, "configuration": _CONFIGURATION}
                    sent.append((leader, built("INSTALL_SNAPSHOT_REQ", leader, **base, **ask)))
                    done = {"last_included_index": index + 1, "offset": 1, "installed": rng.random() < 0.8}
                    sent.append((other, built("INSTALL_SNAPSHOT_RES", other, **answer, **done)))
    return [(source, "n2" if source == "n1" else "n1", each) for source, each in sent]
