"""Write the golden vectors under `spec/vectors`, using an independent msgpack encoder.

Nothing here uses the library or a msgpack package, so that none of their bugs can hide in the golden bytes.
"""

import json
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from spec.tools.vectors import (
    frames,
    hello,
    invalid_fields,
    invalid_frames,
    invalid_semantics,
    kv,
    messaging,
    raft,
    replicas,
    tables,
    values,
)
from spec.tools.vectors.vector import Group

GROUPS: Final[tuple[Group, ...]] = (
    frames.FRAMES,
    frames.CONTROL,
    frames.LOOKUPS,
    hello.HELLO,
    messaging.ASKS,
    values.PLAIN,
    values.EXTENSIONS,
    tables.VALID,
    raft.VOTES,
    raft.REPLICATION,
    raft.SNAPSHOTS,
    raft.TRANSFER,
    invalid_frames.FRAMES,
    invalid_frames.MSGPACK,
    invalid_frames.FIRST,
    invalid_fields.FIELDS,
    invalid_semantics.RAFT,
    invalid_semantics.VALUES,
    tables.INVALID,
    kv.KV,
    replicas.REPLICAS,
)

RETIRED: Final = frozenset(
    {
        "BAD-ENTRIES-MEMBERS",
        "BAD-ENTRIES-SECOND",
        "BAD-TYPE-20",
        "BAD-TYPE-21",
        *(f"BAD-SNAPSHOT-REQ-CLUSTER-ID-{why}" for why in ("MISSING", "NIL", "STR", "SHORT", "LONG")),
        "REQUESTS-TWO",
        "RESPONSES-TWO",
        "BAD-LIMITS",
        "VALUE-DATACLASS-NEWER",
        *(f"BAD-SNAPSHOT-{why}" for why in ("FIELDS", "TIME", "SESSIONS")),
        *(
            f"BAD-BATCH-{why}"
            for why in ("CALL", "ORIGIN", "SERIAL", "PREFIX", "RECORD", "ACTOR", "VALUE", "STATUS")
        ),
    }
)
"""Ids of removed vectors. They are never used again, because lists of expected failures may still name them."""
RETIRED_FAMILIES: Final = ("LOG-", "RUNS-", "BAD-HEADER-")
"""All ids that began so are removed."""


def files() -> Iterator[tuple[str, str]]:
    """Yields the name of each file of vectors and its text. Raises `ValueError` if an id is used twice."""
    counts = Counter(vector["id"] for group in GROUPS for vector in group.vectors)
    if repeated := [id for id, count in counts.items() if count > 1]:
        raise ValueError(f"vectors: more than one has the id {', '.join(repeated)}")
    if retired := {id for id in counts if id in RETIRED or id.startswith(RETIRED_FAMILIES)}:
        raise ValueError(f"vectors: the ids {', '.join(sorted(retired))} belonged to removed vectors")
    for group in GROUPS:
        yield group.path, _text(group)


def valid(id: str) -> dict[str, Any]:
    """The valid vector with this id. Raises `LookupError` if there is none."""
    groups = (group for group in GROUPS if group.path.startswith("valid/"))
    for vector in (vector for group in groups for vector in group.vectors):
        if vector["id"] == id:
            return vector
    raise LookupError(id)


def _text(group: Group) -> str:
    """JSON with one line for each key of a vector, so that a diff shows which key changed."""
    vectors = ",\n".join(
        "    {\n"
        + ",\n".join(
            f"      {json.dumps(key)}: {json.dumps(value, ensure_ascii=False)}" for key, value in vector.items()
        )
        + "\n    }"
        for vector in group.vectors
    )
    about = json.dumps(group.about, ensure_ascii=False)
    return f'{{\n  "about": {about},\n  "vectors": [\n{vectors}\n  ]\n}}\n'
