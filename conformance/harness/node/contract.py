"""The launch contract: how the suite configures a node, and what the node prints (LAUNCH-1, LAUNCH-2)."""

import json
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from conformance.outcome import ExpectationFailed

_PLACEHOLDER: Final = re.compile(
    r"\{(config|node_id|data_dir|advertise|seeds|n|heartbeat_ms|election_ms|seed)\}"
)
_EXPECTED_READY: Final = 'one line "READY {listen, node_id, protocol, impl, caps}" (LAUNCH-2)'


@dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """The settings with which the suite starts a node.

    They are passed as `CF_` environment variables and in a JSON file. Most are also available as placeholders
    in the node's command line, such as `{node_id}`.
    """

    node_id: str
    data_dir: str
    advertise: str = ""
    seeds: tuple[str, ...] = ()
    n: int = 3
    heartbeat_ms: int = 100
    election_ms: int = 400
    seed: int = 0
    snapshot_every: int = 0
    kept_entries: int = 0
    cluster: str = "casty"
    caps: tuple[str, ...] = ()

    def command(self, template: Sequence[str], config: Path) -> list[str]:
        """Return the command `template` with its placeholders filled in. Other braces are left unchanged."""
        values = self._texts() | {"config": str(config)}
        return [_PLACEHOLDER.sub(lambda match: values[match[1]], word) for word in template]

    def environment(self, config: Path, extra: Mapping[str, str]) -> dict[str, str]:
        """Return the node's environment: the suite's own, with all `CF_` variables replaced, plus `extra`."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("CF_")}
        ours = {f"CF_{name.upper()}": value for name, value in self._texts().items()}
        ours |= {
            "CF_CONFIG": str(config),
            "CF_EXIT_ON_EOF": "1",
            "CF_SNAPSHOT_EVERY": str(self.snapshot_every),
            "CF_KEPT_ENTRIES": str(self.kept_entries),
            "CF_CLUSTER": self.cluster,
            "CF_CAPS": ",".join(self.caps),
        }
        return inherited | ours | dict(extra)

    def write(self, config: Path) -> None:
        """Write the settings to the file `config` as a JSON object."""
        fields = asdict(self) | {"seeds": list(self.seeds), "caps": list(self.caps)}
        config.write_text(json.dumps(fields, indent=1) + "\n", encoding="utf-8")

    def _texts(self) -> dict[str, str]:
        return {
            "node_id": self.node_id,
            "data_dir": self.data_dir,
            "advertise": self.advertise,
            "seeds": ",".join(self.seeds),
            "n": str(self.n),
            "heartbeat_ms": str(self.heartbeat_ms),
            "election_ms": str(self.election_ms),
            "seed": str(self.seed),
        }


@dataclass(frozen=True, slots=True)
class Description:
    """What a node reports about itself in READY or with `--describe`."""

    impl: str
    protocol: int
    caps: frozenset[str]
    listen: str = ""
    node_id: str = ""


def read_ready(line: str) -> Description:
    """Parse the READY line that a node prints on startup. Raise `ExpectationFailed` if it violates LAUNCH-2."""
    word, _, rest = line.strip().partition(" ")
    if word != "READY":
        raise not_a_ready_line(line)
    fields = _object(rest, _EXPECTED_READY)
    described = _describe(fields, _EXPECTED_READY)
    listen = fields.get("listen")
    node_id = fields.get("node_id")
    if not isinstance(listen, str) or re.fullmatch(r"(127\.\d+\.\d+\.\d+|\[::1\]):\d{1,5}", listen) is None:
        raise ExpectationFailed("listen to be a loopback host:port (LAUNCH-2)", repr(listen))
    if not isinstance(node_id, str):
        raise ExpectationFailed("node_id to be a string (LAUNCH-2)", repr(node_id))
    return Description(described.impl, described.protocol, described.caps, listen, node_id)


def not_a_ready_line(line: str) -> ExpectationFailed:
    """Return the failure of a node that printed `line` where its READY line belongs."""
    return ExpectationFailed(_EXPECTED_READY, repr(line[:200]))


def read_description(text: str) -> Description:
    """Parse a node's output for `--describe`. Raise `ExpectationFailed` if it violates LAUNCH-5."""
    expected = "one JSON object with impl, protocol and caps"
    return _describe(_object(text, expected), expected)


def _object(text: str, expected: str) -> dict[str, Any]:
    try:
        fields: Any = json.loads(text)
    except ValueError:
        raise ExpectationFailed(expected, repr(text[:200])) from None
    if not isinstance(fields, dict):
        raise ExpectationFailed(expected, repr(text[:200]))
    return fields  # pyright: ignore[reportUnknownVariableType] -- any object: its keys are read one by one


def _describe(fields: dict[str, Any], expected: str) -> Description:
    impl = fields.get("impl")
    protocol = fields.get("protocol")
    caps = fields.get("caps")
    if not isinstance(impl, str) or not isinstance(protocol, int) or not isinstance(caps, list):
        raise ExpectationFailed(expected, json.dumps(fields)[:200])
    return Description(impl, protocol, frozenset(map(str, caps)))  # pyright: ignore[reportUnknownArgumentType]
