"""`Settings`: the table of all settings of `casty node`, and how their values are found.

A setting has one name: `persistence_dir` in Python and in the JSON file, `--persistence-dir` on the command
line, and `CASTY_PERSISTENCE_DIR` in the environment. It has the same unit everywhere.

The conformance suite starts every node in the same way (spec LAUNCH-1). Its variables begin with `CF_`, and
some of its settings have another name or unit. The table has these, too.
"""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from casty.base import platform
from casty.base._protocol import MEMBERS_MAX
from casty.base.arguments import SECONDS_MAX
from casty.base.node_ids import is_node_id
from casty.base.platform import absolute
from casty.cli.node import application
from casty.cli.node.event_loop import checked_choice
from casty.log.apply.skips import checked_name
from casty.log.apply.snapshotter import SNAPSHOT_ENTRIES
from casty.monitoring.http import http_address
from casty.network.address import parse_address
from casty.network.options import (
    ERASE_SECONDS_MIN,
    INTERVAL_SECONDS_MAX,
    INTERVAL_SECONDS_MIN,
    STORE_BYTES_MAX,
    checked_cluster_name,
    checked_node_id,
)
from casty.network.tls import TLS, Certificates
from casty.network.x509 import Caller

LOG_LEVELS: Final = ("debug", "info", "warning", "error")
TLS_FILES: Final = ("tls_cert", "tls_key", "tls_ca")

COUNT_MAX: Final = 1 << 62
"""No log has more entries."""


class Given(NamedTuple):
    """A value as it was given, and where: a flag, a variable or a key of the file."""

    value: object
    place: str

    def error(self, expected: str) -> ValueError:
        return ValueError(f"{self.place} must be {expected}, not {self.value!r:.80}")


type Read = Callable[[Given], object]
"""Converts a value to the type of its setting. Raises ValueError."""


def _text(check: Callable[[str], object] = str) -> Read:
    def read(given: Given) -> str:
        if not isinstance(given.value, str) or "\0" in given.value or not _is_unicode(given.value):
            raise given.error("text")
        try:
            check(given.value)
        except ValueError as error:
            raise ValueError(f"{given.place}: {error}") from None
        return given.value

    return read


def _is_unicode(text: str) -> bool:
    """Whether the text is valid Unicode. Environment variables may hold any bytes."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def _texts(check: Callable[[str], object] = str) -> Read:
    def read(given: Given) -> tuple[object, ...]:
        items = given.value.split(",") if isinstance(given.value, str) else given.value
        if not isinstance(items, list):
            raise given.error("a list, or strings separated by commas")
        return tuple(
            _text(check)(Given(item, given.place)) for item in cast("list[object]", items) if item != ""
        )

    return read


def _number(least: int, most: int) -> Callable[[Given], int]:
    def read(given: Given) -> int:
        value = given.value
        if isinstance(value, str) and re.fullmatch(r"[+-]?[0-9]{1,20}", value):
            value = int(value)
        if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= most:
            raise Given(value, given.place).error(f"a whole number from {least} to {most}")
        return value

    return read


def _seconds(given: Given) -> float:
    value = given.value
    if isinstance(value, str) and re.fullmatch(r"[0-9]*\.?[0-9]+(e[+-]?[0-9]+)?", value):
        value = float(value)
    if (
        isinstance(value, int | float)
        and value is not True
        and INTERVAL_SECONDS_MIN <= value <= INTERVAL_SECONDS_MAX
    ):
        return value
    raise given.error(f"a number of seconds from {INTERVAL_SECONDS_MIN:g} to {INTERVAL_SECONDS_MAX:g}")


def _millis(given: Given) -> float:
    """Returns seconds."""
    return _number(1, round(INTERVAL_SECONDS_MAX * 1000))(given) / 1000


def _switch(given: Given) -> bool:
    word = str(given.value).lower()
    if word not in ("0", "1", "false", "true"):
        raise given.error("0 or 1")
    return word in ("1", "true")


def _log_level(text: str) -> None:
    if text not in LOG_LEVELS:
        raise ValueError(f"a log level is one of {', '.join(LOG_LEVELS)}, not {text!r:.80}")


@dataclass(frozen=True, slots=True)
class Setting:
    """A row of the table."""

    name: str
    default: object
    read: Read
    metavar: str
    help: str
    suite: str
    """The suite's name for it; empty if that is the same."""
    suite_read: Read

    @property
    def flag(self) -> str:
        """How the command line names it."""
        return "APP" if self.name == "app" else f"--{self.name.replace('_', '-')}"

    @property
    def variable(self) -> str:
        return f"CASTY_{self.name.upper()}"

    @property
    def suite_variable(self) -> str:
        return f"CF_{(self.suite or self.name).upper()}"


def _row(
    default: object, read: Read, metavar: str, help: str, *, suite: str = "", suite_read: Read | None = None
) -> Any:
    """A field of `Settings`. `suite` and `suite_read` are the suite's name and unit, if they differ."""
    row = {"read": read, "metavar": metavar, "help": help, "suite": suite, "suite_read": suite_read or read}
    return field(default=default, metadata=row)


@dataclass(frozen=True, slots=True)
class Settings:
    """All settings of a node. Those that `DistributedActorSystem` takes have the names of its keywords."""

    app: str | None = _row(
        None,
        _text(application.checked_name),
        "APP",
        "module:function; the function gets the system before its start (default: a key-value store)",
    )
    node_id: str | None = _row(
        None,
        _text(checked_node_id),
        "ID",
        "permanent name of the node (default: the name stored in its directory)",
    )
    persistence_dir: str | None = _row(
        None,
        _text(absolute),
        "DIR",
        "directory for its log and snapshots (default: only in memory)",
        suite="data_dir",
    )
    host: str = _row("127.0.0.1", _text(), "HOST", "address to listen on")
    port: int = _row(0, _number(0, 65535), "PORT", "port to listen on; 0 takes a free one")
    advertise: str | None = _row(
        None,
        _text(parse_address),
        "HOST:PORT",
        "address that other nodes get, if it differs from the one listened on",
    )
    seeds: tuple[str, ...] = _row((), _texts(parse_address), "HOST:PORT,…", "addresses of nodes of the cluster")
    expected_cluster_size: int = _row(
        3, _number(1, MEMBERS_MAX), "N", "number of members that form the cluster", suite="n"
    )
    join_only: bool = _row(False, _switch, "", "wait to be added to a cluster, and never form one")
    cluster: str = _row("casty", _text(checked_cluster_name), "NAME", "the cluster's name")
    heartbeat_interval: float = _row(
        0.3, _seconds, "SECONDS", "time between two heartbeats", suite="heartbeat_ms", suite_read=_millis
    )
    election_timeout: float = _row(
        1.0,
        _seconds,
        "SECONDS",
        "an election begins after one to two times this",
        suite="election_ms",
        suite_read=_millis,
    )
    transaction_timeout: float | None = _row(
        None,
        lambda given: 0.0 if str(given.value) in ("0", "0.0") else _seconds(given),
        "SECONDS",
        "time limit for a message of a replicated actor; half the election timeout by default, 0 for none",
    )
    snapshot_every: int = _row(
        SNAPSHOT_ENTRIES, _number(0, COUNT_MAX), "N", "take a snapshot after so many entries; 0 means never"
    )
    kept_entries: int = _row(
        5000,
        _number(0, COUNT_MAX),
        "N",
        "log entries to keep behind a snapshot, for nodes that need only a few",
    )
    max_store_size: int | None = _row(
        None,
        _number(1, STORE_BYTES_MAX),
        "BYTES",
        "memory for replicated actors (default: a quarter of the container's or the machine's)",
    )
    erase_every: int | None = _row(
        None,
        _number(ERASE_SECONDS_MIN, int(SECONDS_MAX)),
        "SECONDS",
        "remove deleted data from the disks of all members so often (default: never)",
    )
    replace_lost_disks: bool = _row(
        False, _switch, "", "as leader, replace members that come back with an empty directory"
    )
    accept_unreadable: bool = _row(
        False, _switch, "", "be ready although this code cannot read all of the store, for an urgent rollback"
    )
    random_seed: int | None = _row(
        None,
        _number(-(1 << 63), 1 << 64),
        "N",
        "seed for random numbers, except those of identities",
        suite="seed",
    )
    skip_entries: tuple[str, ...] = _row(
        (),
        _texts(checked_name),
        "INDEX:TERM:CHECKSUM,…",
        "do not apply these log entries, which no member can read; give them to every member",
        suite="skip_entry",
    )
    tls_cert: str | None = _row(
        None, _text(absolute), "FILE", "own certificate (PEM); all connections then use TLS"
    )
    tls_key: str | None = _row(None, _text(absolute), "FILE", "key of that certificate")
    tls_ca: str | None = _row(None, _text(absolute), "FILE", "authority that signs the nodes' certificates")
    tls_check_node_id: bool = _row(False, _switch, "", "demand that certificates name the node id")
    http: str | None = _row(
        None, _text(http_address), "[HOST:]PORT", "serve probes, metrics and a page (on 127.0.0.1)"
    )
    http_hosts: tuple[str, ...] = _row(
        (), _texts(), "NAME,…", "public DNS names under which the HTTP port answers; * for all"
    )
    http_browse: bool = _row(
        False, _switch, "", "show stored actors and jobs to anyone who can reach the HTTP port"
    )
    event_loop: str = _row(
        "auto", _text(checked_choice), "LOOP", "uvloop or asyncio; auto takes uvloop if it is installed"
    )
    log_level: str = _row("info", _text(_log_level), "LEVEL", f"for Casty's own lines: {', '.join(LOG_LEVELS)}")
    exit_on_eof: bool = _row(False, _switch, "", "end when the standard input ends")
    caps: tuple[str, ...] = _row(
        (), _texts(), "NAME,…", "end with status 127 unless the node has these capabilities"
    )
    config: str | None = _row(None, _text(absolute), "FILE", "a JSON file with the other settings")

    @property
    def tls(self) -> TLS | None:
        """The TLS option; None if no files are given. `settings_from` accepts all three or none."""
        if self.tls_cert is None or self.tls_key is None or self.tls_ca is None:
            return None
        return TLS(self.tls_cert, self.tls_key, self.tls_ca, check_node_id=self.tls_check_node_id)

    def require_seeds(self) -> None:
        """Raises ValueError if there is none."""
        if not self.seeds:
            raise ValueError("name a node of the cluster: --seeds HOST:PORT")

    def certificate(self) -> Caller | None:
        """This process, as its peers see it; None without TLS. Raises ssl.SSLError."""
        return None if self.tls is None else Certificates(self.tls, lambda text, is_trouble: None).own

    def certified_id(self) -> str | None:
        """A new id that the certificate allows (spec HELLO-9); None if it has no such name. Raises
        ssl.SSLError."""
        if (own := self.certificate()) is None:
            return None
        node_id = f"{own.name}:{platform.current().random.getrandbits(32):08x}"
        return node_id if own.name and is_node_id(node_id) else None


SETTINGS: Final = {each.name: Setting(each.name, each.default, **each.metadata) for each in fields(Settings)}


def settings_from(arguments: argparse.Namespace, environment: Mapping[str, str]) -> Settings:
    """The settings for which the command has flags: from the command line, else the environment, else the file.

    Raises ValueError, which shows the value, where it came from, and what was expected.
    """
    config = _find(SETTINGS["config"], arguments, environment, {})
    file = _keys_in(absolute(str(config.value), "the file of settings")) if config is not None else {}
    found = {
        name: given
        for name, setting in SETTINGS.items()
        if name in arguments and (given := _find(setting, arguments, environment, file)) is not None
    }
    values: dict[str, Any] = {name: given.value for name, given in found.items()}
    settings = Settings(**values)
    missing = [name for name in TLS_FILES if name not in found]
    if missing and (settings.tls_check_node_id or len(missing) < len(TLS_FILES)):  # it would start without TLS
        raise ValueError(f"{', '.join(TLS_FILES)} belong together: {', '.join(missing)} missing")
    if settings.heartbeat_interval >= settings.election_timeout:
        heartbeat, election = (
            found[name].place if name in found else f"the default {name}"
            for name in ("heartbeat_interval", "election_timeout")
        )
        times = f"{settings.heartbeat_interval:g} s and {settings.election_timeout:g} s"
        raise ValueError(f"{heartbeat} must be less than {election}, not {times}")
    return settings


def _find(
    setting: Setting, arguments: argparse.Namespace, environment: Mapping[str, str], file: Mapping[str, Given]
) -> Given | None:
    """The converted value from the first source that has one. An empty value counts as not given."""
    sources = [(Given(getattr(arguments, setting.name), setting.flag), setting.read)]
    # Also an empty variable of the suite hides ours. Otherwise a node under test could join a real cluster.
    if setting.suite_variable in environment:
        sources.append((Given(environment[setting.suite_variable], setting.suite_variable), setting.suite_read))
    else:
        sources.append((Given(environment.get(setting.variable), setting.variable), setting.read))
    if setting.name in file:
        sources.append((file[setting.name], setting.read))
    if setting.suite and setting.suite in file:
        sources.append((file[setting.suite], setting.suite_read))
    for given, read in sources:
        if given.value not in (None, ""):
            return Given(read(given), given.place)
    return None


def _keys_in(path: Path) -> dict[str, Given]:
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
    return {key: Given(value, f"{path}: {key}") for key, value in cast("dict[str, object]", content).items()}
