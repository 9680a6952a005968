"""The rules of the specification, loaded from `spec/protocol.toml`."""

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

_PACKAGE: Final = Path(__file__).resolve().parent
_LEADER_PAGE: Final = "casty/docs/internals/leader.md"
"""The page of the manual that holds the rules marked `page = "leader"` in `spec/protocol.toml`."""


class Rule(NamedTuple):
    """A rule of the specification. `place` is its link, such as ``spec/raft.md#vote-3``."""

    id: str
    level: str
    place: str
    source: str
    text: str
    why: str = ""
    clauses: tuple[str, ...] = ()
    """The rest of a long rule, after `text`. They are numbered from 1."""


def _find_protocol() -> Path:
    """Return the path of `protocol.toml`, either in the installed package or in the checkout's `spec`."""
    installed = _PACKAGE / "spec" / "protocol.toml"
    if installed.exists():
        return installed
    return _PACKAGE.parent / "spec" / "protocol.toml"


def _parse_rule(entry: Mapping[str, Any]) -> Rule:
    """Convert one `[[rules]]` entry of `protocol.toml` to a `Rule`."""
    page = entry["page"]
    path = _LEADER_PAGE if page == "leader" else f"spec/{page}.md"
    anchor = entry["id"].lower()
    return Rule(
        id=entry["id"],
        level=entry["level"],
        place=f"{path}#{anchor}",
        source=entry.get("source", ""),
        text=entry["text"],
        why=entry.get("why", ""),
        clauses=tuple(entry.get("clauses", ())),
    )


def _load_rules() -> dict[str, Rule]:
    protocol = tomllib.loads(_find_protocol().read_text(encoding="utf-8"))
    return {entry["id"]: _parse_rule(entry) for entry in protocol["rules"]}


RULES: Final[Mapping[str, Rule]] = frozendict(_load_rules())  # pyright: ignore[reportCallIssue] (its stub lacks this overload)
"""The rules by their ids, in the order of the specification."""
