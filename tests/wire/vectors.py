"""Loads the golden vectors and turns their JSON into msgpack values."""

import json
from pathlib import Path
from typing import Any

from casty.serialization.packing import unpack_recursive

SPEC = Path(__file__).resolve().parents[2] / "spec"

type Vector = dict[str, Any]


def load(folder: str) -> list[Vector]:
    """Load the vectors in `spec/vectors/<folder>`, in the order of their file names."""
    paths = sorted((SPEC / "vectors" / folder).glob("*.json"))
    assert paths, f"no vectors in {SPEC / 'vectors' / folder}"
    return [vector for path in paths for vector in json.loads(path.read_text(encoding="utf-8"))["vectors"]]


VALID = load("valid")
INVALID = load("invalid")


def id_of(vector: Vector) -> str:
    return str(vector["id"])


def wire_of(vector: Vector) -> bytes:
    return bytes.fromhex(vector["wire"])


def plain(value: Any) -> Any:
    """Convert a vector's JSON payload to Python values, with each extension value as `(code, body)`."""
    if isinstance(value, list):
        return [plain(item) for item in value]
    if not isinstance(value, dict):
        return value
    match value:
        case {"$bin": content}:
            return bytes.fromhex(content)
        case {"$int": digits}:
            return int(digits)
        case {"$f64": digits}:
            return float(digits)
        case {"$msgpack": content}:
            return unpacked(bytes.fromhex(content))
        case {"$map": pairs}:
            return {_key(plain(key)): plain(item) for key, item in pairs}
        case {"$ext": {"code": code, "body": body}}:
            return code, plain(body)
        case _:
            return {key: plain(item) for key, item in value.items()}


def unpacked(data: bytes) -> Any:
    """Unpack a msgpack payload into the same representation that `plain` returns."""

    def extension(code: int, body: bytes) -> tuple[int, Any]:
        return code, body if code in (12, 13, 99) else unpacked(body)

    def tupled(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
        return {_key(key): value for key, value in pairs}

    return unpack_recursive(data, ext_hook=extension, object_pairs_hook=tupled, strict_map_key=False)


def _key(key: Any) -> Any:
    """Return a dict key for a msgpack key, keeping `True` distinct from 1."""
    return repr(key) if isinstance(key, bool | tuple) else key
