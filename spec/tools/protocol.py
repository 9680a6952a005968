"""Read `protocol.toml` into typed values."""

import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError
from pydantic_core import to_json

SCALARS = ("u63", "u64", "bool", "str", "bin", "bin16", "value")
FRAME_NAMES = ("actor", "node", "empty", "any")
PAYLOADS = ("value", "any")
PAGES = (
    "wire",
    "messaging",
    "cluster",
    "raft",
    "replicas",
    "storage",
    "launch",
    "actors",
    "store",
    "library",
    "leader",
)
LEADER_PAGE = "casty/docs/internals/leader.md"
"""The path of the page "leader". Its rules are not normative, so it is the only page outside `spec`."""
LEVELS = ("MUST", "SHOULD")
CONNECTIONS = ("close", "keep")
HAPPENED = ("no", "maybe", "yes")


@dataclass(frozen=True, slots=True)
class Limit:
    """A limit of the protocol, with the reason for its value."""

    name: str
    value: int
    unit: str
    about: str
    why: str
    configurable: bool = False


@dataclass(frozen=True, slots=True)
class Field:
    """One field of a payload or of a struct."""

    name: str
    type: str
    about: str
    optional: bool = False
    enum: tuple[str, ...] = ()

    @property
    def list_of(self) -> str | None:
        """The type of the elements, or None if the field is not a list."""
        return self.type[5:-1] if self.type.startswith("list<") and self.type.endswith(">") else None


@dataclass(frozen=True, slots=True)
class Form:
    """One of the alternative payload layouts of a frame type, such as the hello of PEER_LIST."""

    name: str
    about: str
    fields: tuple[Field, ...]


@dataclass(frozen=True, slots=True)
class Type:
    """One type of frame. It has `fields`, or `forms` with fields, or a `payload` of another type."""

    id: int
    name: str
    frame_name: str
    about: str
    reply: str | None = None
    payload: str | None = None
    fields: tuple[Field, ...] = ()
    forms: tuple[Form, ...] = ()

    @property
    def shapes(self) -> tuple[tuple[str, tuple[Field, ...]], ...]:
        """The name and fields of each shape; empty if the payload is not a map of fields."""
        if self.forms:
            return tuple((f"{self.name}.{form.name}", form.fields) for form in self.forms)
        return ((self.name, self.fields),) if self.payload is None else ()


@dataclass(frozen=True, slots=True)
class Struct:
    """A named part of payloads: an array of its fields in order, or a map by name."""

    name: str
    form: str
    about: str
    fields: tuple[Field, ...]


@dataclass(frozen=True, slots=True)
class Extension:
    """One type of extension value."""

    code: int
    name: str
    body: str
    about: str

    @property
    def is_raw(self) -> bool:
        """Whether the body is raw bytes instead of msgpack."""
        return self.body.endswith("raw bytes")


@dataclass(frozen=True, slots=True)
class Error:
    """One code of ERROR frames, and whether it closes the connection."""

    code: str
    connection: str
    about: str


@dataclass(frozen=True, slots=True)
class AskError:
    """One code of ASK_RES: whether the actor handled the message, and the exception that the library raises."""

    code: str
    happened: str
    error: str
    about: str


@dataclass(frozen=True, slots=True)
class Rule:
    """One numbered rule for implementations."""

    id: str
    level: str
    page: str
    text: str
    why: str = ""
    source: str = ""
    clauses: tuple[str, ...] = ()
    """The clauses that follow `text` in a long rule, numbered from 1."""

    @property
    def link(self) -> str:
        """The rule's page and anchor, relative to the repository, such as ``spec/raft.md#vote-3``."""
        path = LEADER_PAGE if self.page == "leader" else f"spec/{self.page}.md"
        return f"{path}#{self.id.lower()}"


@dataclass(frozen=True, slots=True)
class FramePart:
    name: str
    type: str
    about: str


@dataclass(frozen=True, slots=True)
class Protocol:
    """The parsed contents of `protocol.toml`."""

    version: int
    frame: tuple[FramePart, ...]
    limits: tuple[Limit, ...]
    types: tuple[Type, ...]
    reserved: tuple[tuple[int, str], ...]
    structs: tuple[Struct, ...]
    extensions: tuple[Extension, ...]
    errors: tuple[Error, ...]
    ask_errors: tuple[AskError, ...]
    rules: tuple[Rule, ...]

    @property
    def shapes(self) -> tuple[tuple[str, tuple[Field, ...]], ...]:
        """Every payload with fields, by the name of its type (and form), in the order of the types."""
        return tuple(shape for type in self.types for shape in type.shapes)


_PROTOCOL = TypeAdapter(Protocol)


def load(path: Path) -> Protocol:
    """Parse `protocol.toml`.

    Raises:
        ValueError: The file is not valid TOML, or a key is missing, unknown or has a value of the wrong type.
    """
    try:
        document = _rearrange(tomllib.loads(path.read_text(encoding="utf-8")))
    except KeyError as error:
        raise ValueError(f"{path.name}: the key {error} is missing") from error
    except (TypeError, ValueError) as error:
        raise ValueError(f"{path.name}: {error}") from error
    try:
        # Strict mode builds dataclasses and tuples only from JSON. Lax mode would accept `true` as a number.
        return _PROTOCOL.validate_json(to_json(document), strict=True, extra="forbid")
    except ValidationError as error:
        problems = [f"{path.name}: {_locate(document, each['loc'])}: {each['msg']}" for each in error.errors()]
        raise ValueError("\n".join(problems)) from error


def _rearrange(tables: dict[str, Any]) -> dict[str, Any]:
    """Give the tables of `protocol.toml` the layout of `Protocol`, in place, and return them."""
    tables["version"] = tables.pop("protocol")["version"]
    tables["frame"] = tables["frame"]["fields"]
    tables["limits"] = [{"name": name, **limit} for name, limit in tables["limits"].items()]
    tables["reserved"] = [(int(id), why) for id, why in tables.pop("reserved_types").items()]
    for entry in tables["types"]:
        names = entry.get("forms", [])
        entry["forms"] = entry.pop("form", [])
        if names != [form["name"] for form in entry["forms"]]:
            raise ValueError(f"type {entry['name']}: forms = {names} does not match the forms below it")
    return tables


def _locate(document: dict[str, Any], location: Sequence[int | str]) -> str:
    """Format the location of a validation error so that it can be searched for, as in ``rules[VOTE-2].level``.

    An entry without a name, id or code is identified by its position, counted from 0.
    """
    text = ""
    value: Any = document
    for step in location:
        if isinstance(step, str):
            text += f".{step}"
            value = value.get(step)
            continue
        value = value[step]
        match value:
            case {"name": label} | {"id": label} | {"code": label}:
                text += f"[{label}]"
            case _:
                text += f"[{step}]"
    return text.removeprefix(".")
