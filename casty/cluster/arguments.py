"""Checks the arguments that nodes and light clients have in common. Each raises TypeError or ValueError."""

from __future__ import annotations

from typing import cast

from casty.base.arguments import checked_seconds, checked_text, shown_value
from casty.network.tls import TLS
from casty.runtime.registry import check_name

DURATION_MIN = 0.1
"""Seconds. A shorter lease would end while it is renewed."""


def own_machine(to: str) -> str:
    """The name of a state machine. Raises ValueError for one of Casty's own."""
    if to != "" and checked_text("to", to).startswith("$"):
        msg = f"names with $ belong to Casty; no state machine of yours is {to!r}"
        raise ValueError(msg)
    return to


def own_name(what: str, name: str) -> str:
    """The name. Raises ValueError for one that no user may give, and TypeError."""
    check_name(checked_text("name", name))
    if name.startswith("$"):
        msg = f"names with $ belong to Casty; a {what} needs another one than {name!r}"
        raise ValueError(msg)
    return name


def checked_duration(duration: float) -> float:
    return checked_seconds("duration", duration, least=DURATION_MIN)


def checked_tls(tls: TLS | None) -> TLS | None:
    if tls is not None and not isinstance(cast("object", tls), TLS):
        msg = f"tls must be a casty.TLS, not {shown_value(tls)}"
        raise TypeError(msg)
    return tls


def checked_keys(name: str, prefix: str) -> tuple[str, str]:
    """The arguments of `keys`."""
    if "/" in own_name("class of replicated actors", name):
        raise ValueError(f"keys() takes a name without a key, not {name!r}; see `prefix`")
    if checked_text("prefix", prefix):
        check_name(f"{name}/{prefix}")
    return name, prefix
