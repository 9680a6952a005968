"""The settings of `casty node`, from the command line, else the environment, else a JSON file (spec
LAUNCH-1)."""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, cast

from casty.base._protocol import MEMBERS_MAX
from casty.base.platform import absolute
from casty.cli.node import application
from casty.cli.node.event_loop import checked_choice
from casty.log.skips import checked_name
from casty.log.snapshotter import SNAPSHOT_ENTRIES
from casty.monitoring.http import http_address
from casty.network.address import parse_address
from casty.network.options import checked_cluster_name, checked_node_id
from casty.network.tls import TLS

MILLIS_MAX = 3_600_000
"""An hour. A longer time is probably in the wrong unit."""


@dataclass(frozen=True, slots=True)
class Settings:
    """All settings of a node, with their defaults."""

    app: str | None = None
    node_id: str | None = None
    data_dir: str | None = None
    host: str = "127.0.0.1"
    port: int = 0
    advertise: str | None = None
    seeds: list[str] = field(default_factory=list[str])
    n: int = 3
    join_only: bool = False
    heartbeat_ms: int = 300
    election_ms: int = 1000
    cluster: str = "casty"
    snapshot_every: int = SNAPSHOT_ENTRIES
    kept_entries: int = 5000
    replace_lost_disks: bool = False
    seed: int | None = None
    skip_entry: list[str] = field(default_factory=list[str])
    caps: list[str] = field(default_factory=list[str])
    exit_on_eof: bool = False
    event_loop: str = "auto"
    http: str | None = None
    tls_cert: str | None = None
    tls_key: str | None = None
    tls_ca: str | None = None
    tls_check_node_id: bool = False

    @property
    def tls(self) -> TLS | None:
        """The TLS option; None if no files are given. `settings_from` accepts all three or none."""
        cert, key, ca = self.tls_cert, self.tls_key, self.tls_ca
        if cert is None or key is None or ca is None:
            return None
        return TLS(cert, key, ca, check_node_id=self.tls_check_node_id)


def settings_from(arguments: argparse.Namespace, environment: Mapping[str, str]) -> Settings:
    """Merges the sources. Raises ValueError, which shows the value, where it came from, and what was
    expected."""
    given = _Given(_gathered(arguments, environment))
    defaults = Settings()
    every = given.number("snapshot_every", 0, 1 << 62)
    kept = given.number("kept_entries", 0, 1 << 62)
    settings = Settings(
        app=given.text("app", application.checked_name),
        node_id=given.text("node_id", checked_node_id),
        data_dir=given.text("data_dir", absolute),
        host=given.text("host") or defaults.host,
        port=given.number("port", 0, 65535) or 0,
        advertise=given.text("advertise", parse_address),
        seeds=given.items("seeds", parse_address),
        n=given.number("n", 1, MEMBERS_MAX) or defaults.n,
        join_only=given.flag("join_only"),
        heartbeat_ms=given.number("heartbeat_ms", 1, MILLIS_MAX) or defaults.heartbeat_ms,
        election_ms=given.number("election_ms", 1, MILLIS_MAX) or defaults.election_ms,
        cluster=given.text("cluster", checked_cluster_name) or defaults.cluster,
        snapshot_every=defaults.snapshot_every if every is None else every,
        kept_entries=defaults.kept_entries if kept is None else kept,
        replace_lost_disks=given.flag("replace_lost_disks"),
        seed=given.number("seed", -(1 << 63), 1 << 64),
        skip_entry=given.items("skip_entry", checked_name),
        caps=given.items("caps"),
        exit_on_eof=given.flag("exit_on_eof"),
        event_loop=given.text("event_loop", checked_choice) or defaults.event_loop,
        http=given.text("http", http_address),
        tls_cert=given.text("tls_cert", absolute),
        tls_key=given.text("tls_key", absolute),
        tls_ca=given.text("tls_ca", absolute),
        tls_check_node_id=given.flag("tls_check_node_id"),
    )
    given.check_together(TLS_FILES, wanted=settings.tls_check_node_id)
    if settings.heartbeat_ms >= settings.election_ms:
        heartbeat, election = given.place("heartbeat_ms"), given.place("election_ms")
        msg = (
            f"{heartbeat} must be less than {election}, not {settings.heartbeat_ms} and {settings.election_ms}"
        )
        raise ValueError(msg)
    return settings


TLS_FILES = ("tls_cert", "tls_key", "tls_ca")


class _Value(NamedTuple):
    """A value and its source."""

    value: object
    place: str


def _gathered(arguments: argparse.Namespace, environment: Mapping[str, str]) -> dict[str, _Value]:
    names = Settings.__dataclass_fields__
    found: dict[str, _Value] = {}
    path = arguments.config or environment.get("CF_CONFIG")
    if path:
        content = _object_in(absolute(path, "the file of settings"))
        found |= {name: _Value(content[name], f"{path}: {name}") for name in names if name in content}
    for name in names:
        variable = f"CF_{name.upper()}"
        if environment.get(variable):
            found[name] = _Value(environment[variable], variable)
    for name, value in vars(arguments).items():
        if name in names and value not in (None, ""):
            found[name] = _Value(value, {"n": "--size", "app": "APP"}.get(name, f"--{name.replace('_', '-')}"))
    return found


def _object_in(path: Path) -> dict[str, Any]:
    try:
        content: object = json.loads(path.read_text(encoding="utf-8"))
    except OSError as error:
        msg = f"{path} must be a file that can be read: {error.strerror}"
        raise ValueError(msg) from None
    except (ValueError, RecursionError) as error:  # not JSON, or not even text
        msg = f"{path} must hold a JSON object, but is not valid JSON: {error}"
        raise ValueError(msg) from None
    if not isinstance(content, dict):
        msg = f"{path} must hold a JSON object, not {type(content).__name__}"
        raise ValueError(msg)
    return cast("dict[str, Any]", content)


class _Given:
    """The given values, converted to their types. An empty value counts as not given."""

    def __init__(self, found: Mapping[str, _Value]) -> None:
        self._found = {name: given for name, given in found.items() if given.value not in (None, "")}

    def place(self, name: str) -> str:
        """The source of a value, for error texts."""
        return self._found[name].place if name in self._found else f"the default {name}"

    def check_together(self, names: Sequence[str], *, wanted: bool) -> None:
        """Raises ValueError if only some of these settings are given, or if none is and `wanted` is true.
        Otherwise a node that should use TLS could start without it."""
        missing = [name for name in names if name not in self._found]
        if missing and (wanted or len(missing) < len(names)):
            msg = f"{', '.join(names)} belong together: {', '.join(missing)} missing"
            raise ValueError(msg)

    def text(self, name: str, check: Callable[[str], object] | None = None) -> str | None:
        if name not in self._found:
            return None
        value, place = self._found[name]
        return _checked(value, place, check)

    def items(self, name: str, check: Callable[[str], object] | None = None) -> list[str]:
        if name not in self._found:
            return []
        value, place = self._found[name]
        items: list[object] = list(value.split(",")) if isinstance(value, str) else _listed(value, place)
        return [_checked(item, place, check) for item in items if item != ""]

    def number(self, name: str, least: int, most: int) -> int | None:
        if name not in self._found:
            return None
        value, place = self._found[name]
        if isinstance(value, str) and re.fullmatch(r"[+-]?[0-9]{1,20}", value):
            value = int(value)
        if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= most:
            msg = f"{place} must be a whole number from {least} to {most}, not {value!r:.80}"
            raise ValueError(msg)
        return value

    def flag(self, name: str) -> bool:
        if name not in self._found:
            return False
        value, place = self._found[name]
        if str(value).lower() not in ("0", "1", "false", "true"):
            msg = f"{place} must be 0 or 1, not {value!r:.80}"
            raise ValueError(msg)
        return str(value).lower() in ("1", "true")


def _listed(value: object, place: str) -> list[object]:
    if not isinstance(value, list):
        msg = f"{place} must be a list, or strings separated by commas, not {value!r:.80}"
        raise ValueError(msg)
    return cast("list[object]", value)


def _checked(value: object, place: str, check: Callable[[str], object] | None) -> str:
    if not isinstance(value, str) or "\0" in value or not _is_unicode(value):
        msg = f"{place} must be text, not {value!r:.80}"
        raise ValueError(msg)
    if check is not None:
        try:
            check(value)
        except ValueError as error:
            msg = f"{place}: {error}"
            raise ValueError(msg) from None
    return value


def _is_unicode(text: str) -> bool:
    """Whether the text is valid Unicode. Environment variables may hold any bytes."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
