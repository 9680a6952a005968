"""The settings of `casty node`, read from flags, environment variables and a configuration file.

A setting has one name: `persistence_dir` in Python and in the JSON file, `--persistence-dir` on the command
line, and `CASTY_PERSISTENCE_DIR` in the environment. It has the same unit everywhere.

The conformance suite configures nodes through environment variables that begin with `CF_` (spec LAUNCH-1).
Some of these variables use a different name or unit, which the `Settings` fields also record.
"""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from casty.base import platform
from casty.base._protocol import MEMBERS_MAX
from casty.base.arguments import SECONDS_MAX
from casty.base.node_ids import is_node_id
from casty.base.platform import absolute
from casty.cli.node import application, unknown_settings
from casty.cli.node.event_loop import checked_choice
from casty.cli.output import warn
from casty.monitoring.http import http_address
from casty.network.tls import TLS, Certificates
from casty.network.x509 import Caller
from casty.node.address import parse_address
from casty.node.options import (
    ARCHIVE_DAYS_MAX,
    ERASE_SECONDS_MIN,
    INTERVAL_SECONDS_MAX,
    INTERVAL_SECONDS_MIN,
    STORE_BYTES_MAX,
    archive_location,
    checked_cluster_name,
    checked_node_id,
    is_loopback,
    listen_address,
)
from casty.raft_host.apply.skips import checked_name
from casty.raft_host.apply.snapshotter import SNAPSHOT_ENTRIES

LOG_LEVELS: Final = ("debug", "info", "warning", "error")
LOG_FORMATS: Final = ("text", "json")
TLS_FILES: Final = ("tls_cert", "tls_key", "tls_ca")

COUNT_MAX: Final = 1 << 62
"""Upper bound for settings that count log entries."""


class SourcedValue(NamedTuple):
    """A setting's value and its source: a flag, an environment variable or a configuration file key."""

    value: object
    source: str

    def error(self, expected: str) -> ValueError:
        return ValueError(f"{self.source} must be {expected}, not {self.value!r:.80}")


type Read = Callable[[SourcedValue], object]
"""Converts a value to the type of its setting. Raises ValueError."""


def _text(check: Callable[[str], object] = str) -> Read:
    def read(given: SourcedValue) -> str:
        if not isinstance(given.value, str) or "\0" in given.value or not _is_unicode(given.value):
            raise given.error("text")
        try:
            check(given.value)
        except ValueError as error:
            raise ValueError(f"{given.source}: {error}") from None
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
    def read(given: SourcedValue) -> tuple[object, ...]:
        items = given.value.split(",") if isinstance(given.value, str) else given.value
        if not isinstance(items, list):
            raise given.error("a list, or strings separated by commas")
        return tuple(
            _text(check)(SourcedValue(item, given.source)) for item in cast("list[object]", items) if item != ""
        )

    return read


def _number(minimum: int, maximum: int) -> Callable[[SourcedValue], int]:
    def read(given: SourcedValue) -> int:
        value = given.value
        if isinstance(value, str) and re.fullmatch(r"[+-]?[0-9]{1,20}", value):
            value = int(value)
        if isinstance(value, bool) or not isinstance(value, int) or not minimum <= value <= maximum:
            raise SourcedValue(value, given.source).error(f"a whole number from {minimum} to {maximum}")
        return value

    return read


def _seconds(given: SourcedValue) -> float:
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


def _seconds_or_zero(given: SourcedValue) -> float:
    return 0.0 if str(given.value) in ("0", "0.0") else _seconds(given)


def _millis(given: SourcedValue) -> float:
    """Parse a number of milliseconds and convert it to seconds."""
    return _number(1, round(INTERVAL_SECONDS_MAX * 1000))(given) / 1000


def _boolean(given: SourcedValue) -> bool:
    word = str(given.value).lower()
    if word not in ("0", "1", "false", "true"):
        raise given.error("0 or 1")
    return word in ("1", "true")


def _log_level(text: str) -> None:
    if text not in LOG_LEVELS:
        raise ValueError(f"the log level must be one of {', '.join(LOG_LEVELS)}, not {text!r:.80}")


def _log_format(text: str) -> None:
    if text not in LOG_FORMATS:
        raise ValueError(f"the log format must be one of {', '.join(LOG_FORMATS)}, not {text!r:.80}")
    if text == "json" and find_spec("pythonjsonlogger") is None:
        raise ValueError("JSON logs need the package python-json-logger: pip install python-json-logger")


@dataclass(frozen=True, slots=True)
class Setting:
    """The definition of one setting: its name, default, parser and help text."""

    name: str
    default: object
    read: Read
    metavar: str
    help: str
    suite: str
    """The conformance suite's name for the setting, or empty if it uses the same name."""
    suite_read: Read

    @property
    def flag(self) -> str:
        """The setting's name on the command line."""
        if self.name == "app":
            return "APP"
        return f"--{self.name.replace('_', '-')}"

    @property
    def variable(self) -> str:
        return f"CASTY_{self.name.upper()}"

    @property
    def suite_variable(self) -> str:
        return f"CF_{(self.suite or self.name).upper()}"


def _row(
    default: object, read: Read, metavar: str, help: str, *, suite: str = "", suite_read: Read | None = None
) -> Any:
    """Define a field of `Settings`.

    `suite` is the name that the conformance suite uses for the setting, and `suite_read` parses a value
    given under that name.
    """
    row = {"read": read, "metavar": metavar, "help": help, "suite": suite, "suite_read": suite_read or read}
    return field(default=default, metadata=row)


@dataclass(frozen=True, slots=True)
class Settings:
    """A node's settings, named after the matching `DistributedActorSystem` arguments where those exist."""

    app: str | None = _row(
        None,
        _text(application.checked_name),
        "APP",
        "setup function as module:function, called with the system before startup (default: key-value store)",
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
        "directory for the log and snapshots (default: keep them in memory)",
        suite="data_dir",
    )
    host: str = _row(
        "127.0.0.1", _text(), "HOST", "address to listen on; needs TLS unless it is a loopback address"
    )
    port: int = _row(0, _number(0, 65535), "PORT", "port to listen on; 0 picks a free port")
    advertise: str | None = _row(
        None,
        _text(parse_address),
        "HOST:PORT",
        "address for other nodes to connect to, if different from the listening address",
    )
    seeds: tuple[str, ...] = _row((), _texts(parse_address), "HOST:PORT,…", "addresses of nodes of the cluster")
    expected_cluster_size: int = _row(
        3, _number(1, MEMBERS_MAX), "N", "number of members that form the cluster", suite="n"
    )
    join_only: bool = _row(False, _boolean, "", "wait to be added to a cluster, and never form one")
    cluster: str = _row("casty", _text(checked_cluster_name), "NAME", "the cluster's name")
    heartbeat_interval: float = _row(
        0.3, _seconds, "SECONDS", "time between two heartbeats", suite="heartbeat_ms", suite_read=_millis
    )
    election_timeout: float = _row(
        1.0,
        _seconds,
        "SECONDS",
        "minimum election timeout; the actual timeout is randomized up to twice this value",
        suite="election_ms",
        suite_read=_millis,
    )
    transaction_timeout: float | None = _row(
        None,
        _seconds_or_zero,
        "SECONDS",
        "time limit for a message of a replicated actor; half the election timeout by default, 0 for none",
    )
    shutdown_timeout: float = _row(
        10.0, _seconds_or_zero, "SECONDS", "time for actors to drain their mailboxes in a graceful shutdown"
    )
    snapshot_every: int = _row(
        SNAPSHOT_ENTRIES, _number(0, COUNT_MAX), "N", "take a snapshot every N log entries; 0 means never"
    )
    kept_entries: int = _row(
        5000,
        _number(0, COUNT_MAX),
        "N",
        "log entries to retain after a snapshot, so that lagging nodes can catch up from the log",
    )
    max_store_size: int | None = _row(
        None,
        _number(1, STORE_BYTES_MAX),
        "BYTES",
        "memory limit for replicated actors (default: a quarter of container or machine memory)",
    )
    erase_every: int | None = _row(
        None,
        _number(ERASE_SECONDS_MIN, int(SECONDS_MAX)),
        "SECONDS",
        "interval for erasing deleted data from all members' disks (default: never)",
    )
    archive: str | None = _row(
        None, _text(archive_location), "URL", "directory or bucket for continuous backup (default: none)"
    )
    archive_days: int = _row(
        7, _number(1, ARCHIVE_DAYS_MAX), "DAYS", "how many days back the archive can be restored"
    )
    replace_lost_disks: bool = _row(
        False, _boolean, "", "as leader, replace members that come back with an empty directory"
    )
    accept_unreadable: bool = _row(
        False,
        _boolean,
        "",
        "report ready even if this version cannot read all stored data, for an emergency rollback",
    )
    random_seed: int | None = _row(
        None,
        _number(-(1 << 63), 1 << 64),
        "N",
        "for test launchers: random seed; does not affect generated identities",
        suite="seed",
    )
    skip_entries: tuple[str, ...] = _row(
        (),
        _texts(checked_name),
        "INDEX:TERM:CHECKSUM,…",
        "skip these log entries, which no member can read; must be set on every member",
        suite="skip_entry",
    )
    tls_cert: str | None = _row(
        None, _text(absolute), "FILE", "certificate to present (PEM); enables TLS on all connections"
    )
    tls_key: str | None = _row(None, _text(absolute), "FILE", "private key for the certificate")
    tls_ca: str | None = _row(None, _text(absolute), "FILE", "CA certificates used to verify peers")
    tls_check_node_id: bool = _row(False, _boolean, "", "require a peer's certificate to match its node id")
    insecure: bool = _row(
        False,
        _boolean,
        "",
        "allow a non-loopback address without TLS, or with --http-browse; never turns TLS off",
    )
    http: str | None = _row(
        None,
        _text(http_address),
        "[HOST:]PORT",
        "serve health probes, metrics and a status page (default host: 127.0.0.1)",
    )
    http_hosts: tuple[str, ...] = _row(
        (), _texts(), "NAME,…", "public host names that the HTTP server accepts; * accepts any"
    )
    http_browse: bool = _row(
        False, _boolean, "", "show stored actors and jobs to anyone who can reach the HTTP port"
    )
    event_loop: str = _row(
        "auto", _text(checked_choice), "LOOP", "uvloop or asyncio; auto uses uvloop if it is installed"
    )
    log_level: str = _row("info", _text(_log_level), "LEVEL", f"Casty's log level: {', '.join(LOG_LEVELS)}")
    log_format: str = _row(
        "text", _text(_log_format), "FORMAT", "text, or json for one JSON object per line of standard error"
    )
    exit_on_eof: bool = _row(False, _boolean, "", "for test launchers: shut down when standard input is closed")
    caps: tuple[str, ...] = _row(
        (),
        _texts(),
        "NAME,…",
        "for test launchers: exit with status 127 unless the node has these capabilities",
    )
    config: str | None = _row(None, _text(absolute), "FILE", "a JSON file with the other settings")

    @property
    def tls(self) -> TLS | None:
        """The TLS configuration, or None if no TLS files are configured.

        `settings_from` ensures that the certificate, key and CA files are always given together.
        """
        if self.tls_cert is None or self.tls_key is None or self.tls_ca is None:
            return None
        return TLS(self.tls_cert, self.tls_key, self.tls_ca, check_node_id=self.tls_check_node_id)

    def require_seeds(self) -> None:
        """Raise ValueError if no seed address is configured."""
        if not self.seeds:
            raise ValueError("no cluster address given; pass --seeds HOST:PORT")

    def certificate(self) -> Caller | None:
        """Return the identity in this process's certificate, or None if TLS is disabled.

        Raise ssl.SSLError if the certificate cannot be loaded.
        """
        if self.tls is None:
            return None
        return Certificates(self.tls, lambda text, is_trouble: None).own

    def certified_id(self) -> str | None:
        """Generate a node id that this process's TLS certificate permits (spec HELLO-9).

        Return None if there is no certificate with a usable name. Raise ssl.SSLError if the certificate
        cannot be loaded.
        """
        own = self.certificate()
        if own is None:
            return None
        node_id = f"{own.name}:{platform.current().random.getrandbits(32):08x}"
        return node_id if own.name and is_node_id(node_id) else None


SETTINGS: Final = {each.name: Setting(each.name, each.default, **each.metadata) for each in fields(Settings)}

FILE_KEYS: Final = {key: name for name, setting in SETTINGS.items() for key in (name, setting.suite) if key}
"""Maps each key that the configuration file accepts to the name of its setting."""


def settings_from(arguments: argparse.Namespace, environment: Mapping[str, str]) -> Settings:
    """Resolve a command's settings as `Sources.resolve` does, and print any warnings on standard error."""
    return Sources(arguments, environment).resolve(lambda text: warn(f"casty {arguments.command}: {text}"))


class Sources:
    """The flags, environment and configuration file of a command, in descending order of priority."""

    def __init__(self, arguments: argparse.Namespace, environment: Mapping[str, str]) -> None:
        self._arguments = arguments
        self._environment = {
            variable: value
            for variable, value in environment.items()
            if not (variable.startswith("CASTY_") and unknown_settings.is_service_link(variable, value))
        }
        self._file: dict[str, SourcedValue] = {}
        self._file_error: ValueError | None = None
        self._unknown = list(unknown_settings.unknown_variables(self._environment, FILE_KEYS))
        try:
            self._read_file()
        except ValueError as error:
            self._file_error = error  # for `resolve` to raise, once logging has been set up

    def _read_file(self) -> None:
        config = self._given("config")
        if config is None:
            return
        path = absolute(str(config.value), "the configuration file")
        content = _object_in(path)
        self._file = {key: SourcedValue(value, f"{path}: {key}") for key, value in content.items()}
        self._unknown.extend(unknown_settings.unknown_keys(str(path), content, FILE_KEYS))

    def _given(self, name: str) -> SourcedValue | None:
        return _find(SETTINGS[name], self._arguments, self._environment, self._file)

    def log_settings(self) -> Settings:
        """Return only the valid settings for logging, so that errors in the others can be logged."""
        values: dict[str, Any] = {}
        for name in ("log_level", "log_format"):
            with suppress(ValueError):
                if given := self._given(name):
                    values[name] = given.value
        return Settings(**values)

    def resolve(self, on_warning: Callable[[str], None]) -> Settings:
        """Return the settings that the command has flags for, and call `on_warning` about unknown ones.

        Raises ValueError naming the invalid value, its source and what was expected, or naming a near miss of
        a critical setting.
        """
        if self._file_error is not None:
            raise self._file_error
        read = [name for name in SETTINGS if name in self._arguments]
        found = {name: given for name in read if (given := self._given(name)) is not None}
        for warning in unknown_settings.check(self._unknown, read, found):
            on_warning(warning)
        values: dict[str, Any] = {name: given.value for name, given in found.items()}
        settings = Settings(**values)
        _check_combination(settings, found)
        return settings


def _check_combination(settings: Settings, found: Mapping[str, SourcedValue]) -> None:
    """Raise ValueError if settings that are valid by themselves contradict each other."""
    missing = [name for name in TLS_FILES if name not in found]
    if missing and (settings.tls_check_node_id or len(missing) < len(TLS_FILES)):  # it would start without TLS
        raise ValueError(f"{', '.join(TLS_FILES)} must be set together: {', '.join(missing)} missing")
    is_exposed = not is_loopback(listen_address(settings.host, settings.port).host)
    if is_exposed and settings.tls is None and not settings.insecure:
        raise ValueError(
            f"{found['host'].source} is {settings.host!r:.80}, which is not a loopback address, and without "
            "TLS anyone who can reach the node has full access; pass --tls-cert, --tls-key and --tls-ca "
            "(see `casty certificates --help`), or --insecure (CASTY_INSECURE=1) if you trust the whole network"
        )
    is_http_exposed = settings.http is not None and not is_loopback(http_address(settings.http).host)
    if settings.http_browse and is_http_exposed and not settings.insecure:
        raise ValueError(
            f"{found['http'].source} is {settings.http!r:.80}, which is not a loopback address, and "
            f"{found['http_browse'].source} would show all stored data to anyone who can reach it, because TLS "
            "does not cover the HTTP port; turn browsing off, give --http a loopback address, or pass "
            "--insecure (CASTY_INSECURE=1) if you trust the whole network"
        )
    if settings.heartbeat_interval >= settings.election_timeout:
        heartbeat, election = (
            found[name].source if name in found else f"the default {name}"
            for name in ("heartbeat_interval", "election_timeout")
        )
        times = f"{settings.heartbeat_interval:g} s and {settings.election_timeout:g} s"
        raise ValueError(f"{heartbeat} must be less than {election}, not {times}")


def _find(
    setting: Setting,
    arguments: argparse.Namespace,
    environment: Mapping[str, str],
    file: Mapping[str, SourcedValue],
) -> SourcedValue | None:
    """Return a setting's parsed value from the highest-priority source that gives a non-empty value."""
    sources = [(SourcedValue(getattr(arguments, setting.name), setting.flag), setting.read)]
    # A CF_ variable overrides CASTY_ even when empty. Otherwise a node under test could join a real cluster.
    if setting.suite_variable in environment:
        sources.append(
            (SourcedValue(environment[setting.suite_variable], setting.suite_variable), setting.suite_read)
        )
    else:
        sources.append((SourcedValue(environment.get(setting.variable), setting.variable), setting.read))
    if setting.name in file:
        sources.append((file[setting.name], setting.read))
    if setting.suite and setting.suite in file:
        sources.append((file[setting.suite], setting.suite_read))
    for given, read in sources:
        if given.value not in (None, ""):
            return SourcedValue(read(given), given.source)
    return None


def _object_in(path: Path) -> dict[str, object]:
    try:
        content: object = json.loads(path.read_text(encoding="utf-8"))
    except OSError as error:
        msg = f"{path} must be a readable file: {error.strerror}"
        raise ValueError(msg) from None
    except (ValueError, RecursionError) as error:  # not JSON, or not even text
        msg = f"{path} must hold a JSON object, but is not valid JSON: {error}"
        raise ValueError(msg) from None
    if not isinstance(content, dict):
        msg = f"{path} must hold a JSON object, not {type(content).__name__}"
        raise ValueError(msg)
    return cast("dict[str, object]", content)
