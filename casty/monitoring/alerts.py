"""Defines alerts, and builds the shell commands that they suggest. Pure."""

from collections.abc import Mapping
from enum import StrEnum
from typing import NamedTuple

from casty.base.shell import shell_word
from casty.network.tls import TLS


class Severity(StrEnum):
    """How urgently an operator should read an alert."""

    CRITICAL = "critical"
    """The problem keeps the cluster from accepting writes."""
    WARNING = "warning"
    """The cluster works, but the problem needs attention."""
    NOTE = "note"
    """Nothing needs to be done."""


class Alert(NamedTuple):
    """One problem of a cluster and its remedy, as `casty status` and the web page show it."""

    text: str
    commands: tuple[str, ...] = ()
    """Shell commands that the end of the text introduces. They run as they are, without editing."""
    view: Mapping[str, str] | None = None
    """The query parameters of the web page's view of the affected actors or jobs."""
    severity: Severity = Severity.WARNING

    def __str__(self) -> str:
        return "\n  ".join([self.text, *self.commands])


def command_line(command: str, *arguments: str, options: str) -> str:
    """Return a `casty` command that is safe to paste into a shell.

    Args:
        command: The subcommand, such as "actors show".
        *arguments: Its positional arguments, which may be untrusted.
        options: The connection options, already quoted and with a leading space.
    """
    words = "".join(f" {shell_word(argument)}" for argument in arguments)
    if any(argument.startswith("-") for argument in arguments):
        return f"casty {command}{options} --{words}"
    return f"casty {command}{words}{options}"


def connection_options(seed: str, cluster: str, tls: TLS | None) -> str:
    """Return the shell-quoted `--seeds`, `--cluster` and TLS options for connecting to the node at `seed`.

    The string begins with a space, as `command_line` expects.
    """
    values = {"--seeds": seed}
    if cluster != "casty":
        values["--cluster"] = cluster
    if tls is not None:
        values |= {"--tls-cert": str(tls.cert), "--tls-key": str(tls.key), "--tls-ca": str(tls.ca)}
    options = ""
    for flag, value in values.items():
        separator = "=" if value.startswith("-") else " "
        options += f" {flag}{separator}{shell_word(value)}"
    return options
