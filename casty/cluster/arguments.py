"""Checks the arguments that nodes and light clients have in common. Each raises TypeError or ValueError."""

from __future__ import annotations

from typing import Any, cast, get_origin

from casty.base.addresses import is_reserved
from casty.base.arguments import checked_seconds, checked_text, shown_value
from casty.network.tls import TLS
from casty.replicated.api.actor import ReplicatedActor
from casty.replicated.protocol.lease_messages import MILLIS_MAX, MILLIS_MIN
from casty.runtime.registry import check_name


def own_name(what: str, name: str) -> str:
    """The name. Raises ValueError for one that no user may give, and TypeError."""
    check_name(checked_text("name", name))
    if is_reserved(name):
        msg = f"names with $ belong to Casty; a {what} needs another one than {name!r}"
        raise ValueError(msg)
    return name


def checked_duration(duration: float) -> float:
    return checked_seconds("duration", duration, least=MILLIS_MIN / 1000, most=MILLIS_MAX / 1000)


def checked_tls(tls: TLS | None) -> TLS | None:
    if tls is not None and not isinstance(cast("object", tls), TLS):
        msg = f"tls must be a casty.TLS, not {shown_value(tls)}"
        raise TypeError(msg)
    return tls


def checked_keys(name: str, prefix: str) -> tuple[str, str]:
    """The arguments of `keys` and `changes`."""
    if "/" in own_name("class of replicated actors", name):
        raise ValueError(f"expected the name of replicated actors without a key, not {name!r}")
    if checked_text("prefix", prefix):
        check_name(f"{name}/{prefix}")
    return name, prefix


def checked_replicated(name: str, actor: object) -> str:
    """The arguments of `ref` for a replicated actor. Returns the name."""
    kind: Any = get_origin(actor) or actor
    if actor is not None and not (isinstance(kind, type) and issubclass(kind, ReplicatedActor)):
        hint = "a node reaches an ordinary actor with node=, or with lookup()"
        raise TypeError(f"actor must be a class of replicated actors, not {shown_value(actor)}; {hint}")
    if own_name("replicated actor", name).startswith("/"):
        raise ValueError(f"the name of a replicated actor comes before its key, as in 'account/42': {name!r}")
    return name
