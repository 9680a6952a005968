"""The settings of a run, which the main process writes to a file for its workers."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any, Final, Self

MODEL_SECONDS: Final = 60
MIXED_SECONDS: Final = 60


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The command under test, and the options that cases need."""

    command: tuple[str, ...]
    """May contain the placeholders of the launch contract."""
    impl: str = ""
    caps: frozenset[str] = frozenset()
    """The capabilities that the implementation declares with `--describe`."""
    seed: str = "0"
    scale: float = 1.0
    """How much slower this machine is than an ordinary one. All time limits are multiplied by it."""
    out: Path = Path("conformance-results")
    keep: bool = False
    """Whether to keep the artifacts of passed cases, too."""
    repeat: int = 1
    """How often each case runs."""
    first_repeat: int = 0
    """The number of the first repetition, on which the random seed depends."""
    expected_failures: dict[str, str]
    """The baseline: ids of cases that are expected to fail, with the reasons."""
    reference: tuple[str, ...] = ()
    """The command of another implementation, for mixed clusters."""
    preload: tuple[str, ...] = ()
    """Modules that a fork server imports for a node in Python; empty for no fork server."""
    selection: tuple[str, ...] = ()
    """The words of the command line that selected the cases; empty for all cases."""
    model_seconds: float = MODEL_SECONDS
    """Each case of the group `model` plays as many steps as an ordinary machine does in this time."""
    model_plan: str = ""
    """A plan in JSON that a case of the group `model` plays instead of searching."""
    mixed_seconds: float = MIXED_SECONDS
    """How long the case `mixed` plays, at least."""
    mixed_nodes: int = 3
    mixed_schedule: str = ""
    """The text of a schedule that `mixed` plays instead of drawing one."""

    @property
    def model_limit(self) -> float:
        """The seconds after which a case of the group `model` gives up. It then has no result."""
        return (120 + 5 * self.model_seconds) * self.scale

    def as_dict(self) -> dict[str, Any]:
        """The settings as JSON values."""
        plain = {"command": [*self.command], "reference": [*self.reference], "caps": sorted(self.caps)}
        plain |= {"preload": [*self.preload], "selection": [*self.selection]}
        return asdict(self) | plain | {"out": str(self.out)}

    @classmethod
    def from_dict(cls, given: Mapping[str, Any]) -> Self:
        """The reverse of `as_dict`. Raises `KeyError` or `TypeError` for invalid input."""
        known = {field.name for field in fields(cls)}
        exact: dict[str, Any] = {
            "command": tuple(given["command"]),
            "reference": tuple(given["reference"]),
            "caps": frozenset(given["caps"]),
            "preload": tuple(given.get("preload", ())),
            "selection": tuple(given.get("selection", ())),
            "out": Path(given["out"]),
        }
        return cls(**{name: value for name, value in given.items() if name in known} | exact)

    def write(self, path: Path) -> None:
        """Writes the settings as JSON."""
        path.write_text(json.dumps(self.as_dict(), indent=1) + "\n", encoding="utf-8")

    @classmethod
    def read(cls, path: Path) -> Self:
        """The reverse of `write`."""
        return cls.from_dict(json.loads(path.read_text(encoding="utf-8")))
