"""The golden vectors of `spec/vectors`, as bytes that a case can send to a node."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Final

from conformance._protocol import FRAME_BYTES_MAX, HELLO_BYTES_MAX
from conformance.outcome import HarnessError
from conformance.wire.frame import Frame, FrameReader

_HERE: Final = Path(__file__).resolve().parents[1]
_FOLDERS: Final = (_HERE / "spec" / "vectors", _HERE.parent / "spec" / "vectors")
"""The location of the vectors in an installed package, and in a checkout."""
_EXAMPLE_ADDRESS: Final = re.compile(rb"10\.0\.0\.([0-9]):8001")


@dataclass(frozen=True, slots=True)
class Vector:
    """A test vector from the specification. `spec/vectors/README.md` defines the fields."""

    id: str
    file: str
    """The vector's file without its extension, such as `valid/frames`."""
    rules: tuple[str, ...]
    chunks: tuple[bytes, ...]
    """The encoded bytes, split into the pieces in which they should be sent."""
    is_hello: bool
    """Whether the vector must be sent as the first frame of a connection."""
    limit: int | None
    """The receiver's frame size limit that the vector assumes, in bytes, or None for the default."""
    payload: Any
    """The decoded payload of a valid vector, as JSON."""
    codes: frozenset[str]
    """The error codes with which a node may reject an invalid vector."""
    stage: str
    """The decoding stage that rejects an invalid vector."""
    closes: bool
    """Whether the receiver must close the connection."""

    @property
    def wire(self) -> bytes:
        return b"".join(self.chunks)

    @property
    def frame(self) -> Frame | None:
        """The vector parsed as a frame, or None if its bytes are not exactly one frame."""
        reader = FrameReader(2**32 + 2**16)
        reader.feed(self.wire)
        frame = reader.next_frame()
        return frame if frame is not None and not reader.rest else None

    @property
    def uses_default_limits(self) -> bool:
        """Whether the vector applies to a node with the default frame size limits."""
        return self.limit in (None, FRAME_BYTES_MAX, HELLO_BYTES_MAX)


@cache
def vectors() -> tuple[Vector, ...]:
    """Load all test vectors, sorted by file. Raise `HarnessError` if they are not installed."""
    return tuple(vector for file in sorted(_folder().glob("*/*.json")) for vector in _read(file))


def _folder() -> Path:
    for folder in _FOLDERS:
        if any(folder.glob("*/*.json")):
            return folder
    raise HarnessError(f"no golden vectors in {' or '.join(map(str, _FOLDERS))}")


def invalid_requests() -> list[bytes]:
    """Return the vectors' malformed request batches (SESSION-8), to be sent in REQUESTS frames."""
    content = json.loads((_folder() / "replicas.json").read_text(encoding="utf-8"))
    return [bytes.fromhex(vector["requests"]) for vector in content["vectors"] if "requests" in vector]


def sessions() -> tuple[list[bytes], bytes]:
    """Return the commands of the vector SESSIONS-COPIES, and the sessions in the snapshot after them."""
    content = json.loads((_folder() / "replicas.json").read_text(encoding="utf-8"))
    [vector] = (each for each in content["vectors"] if "headers" in each)
    return [bytes.fromhex(entry["data"]) for entry in vector["headers"]], bytes.fromhex(vector["sessions"])


def valid(*files: str) -> list[Vector]:
    """Return the vectors in the named files of `spec/vectors/valid`."""
    return _in_files({f"valid/{file}" for file in files})


def invalid(*files: str) -> list[Vector]:
    """Return the vectors in the named files of `spec/vectors/invalid`."""
    return _in_files({f"invalid/{file}" for file in files})


def _in_files(files: set[str]) -> list[Vector]:
    """Return the vectors in `files`. Raise `HarnessError` if one is empty, as its case would test nothing."""
    if empty := files - {vector.file for vector in vectors()}:
        raise HarnessError(f"no golden vectors in {', '.join(sorted(empty))}")
    return [vector for vector in vectors() if vector.file in files]


def _read(file: Path) -> list[Vector]:
    content = json.loads(file.read_text(encoding="utf-8"))
    return [_vector(f"{file.parent.name}/{file.stem}", fields) for fields in content["vectors"]]


def _vector(file: str, fields: Mapping[str, Any]) -> Vector:
    return Vector(
        id=fields["id"],
        file=file,
        rules=tuple(fields["rules"]),
        chunks=tuple(
            _with_loopback_addresses(bytes.fromhex(chunk)) for chunk in fields.get("chunks", [fields["wire"]])
        ),
        is_hello=fields.get("form") == "hello",
        limit=fields.get("limit"),
        payload=fields["frame"]["payload"] if "frame" in fields else None,
        codes=frozenset(fields.get("error", ())),
        stage=fields.get("stage", ""),
        closes=fields.get("connection") == "close",
    )


def _with_loopback_addresses(wire: bytes) -> bytes:
    """Replace example addresses with loopback ones of equal length, so that nodes dial only this machine."""
    return _EXAMPLE_ADDRESS.sub(rb"127.0.0.1:80\1", wire)
