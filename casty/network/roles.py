"""What each role may send: the one table of frames and operations (spec HELLO-15). Pure.

Default deny: what the table does not name is for members only. Actors of the application
are open to all roles. Their names do not begin with `$`.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Final, cast

from casty.base import _protocol as p


class Role(IntEnum):
    """Each role may send all that the lower ones may. A member holds the log, so no limit could bind it.

    Only workers and members take jobs.
    """

    CLIENT = 1
    WORKER = 2
    ADMINISTRATOR = 3
    MEMBER = 4

    def __str__(self) -> str:
        return self.name.lower()

    @property
    def may_work(self) -> bool:
        return self in (Role.WORKER, Role.MEMBER)

    @property
    def unit(self) -> str:
        """The organizational unit (OU) of a certificate with this role."""
        return f"casty-{self}"


CLIENT, WORKER, ADMINISTRATOR, MEMBER = Role

FRAMES: Final[Mapping[int, Role]] = {
    p.ACTOR_MSG: CLIENT,
    p.ASK_REQ: CLIENT,
    p.ASK_RES: CLIENT,
    p.CONTEXT: CLIENT,
    p.ERROR: CLIENT,
    p.HEARTBEAT: CLIENT,
    p.LOOKUP_REQ: CLIENT,
    p.LOOKUP_RES: CLIENT,
    p.PEER_LIST: CLIENT,
    p.PING: CLIENT,
    p.REQUESTS: CLIENT,
    p.RESPONSES: MEMBER,
    p.APPEND_ENTRIES_REQ: MEMBER,
    p.APPEND_ENTRIES_RES: MEMBER,
    p.INSTALL_SNAPSHOT_REQ: MEMBER,
    p.INSTALL_SNAPSHOT_RES: MEMBER,
    p.PRE_VOTE_REQUEST: MEMBER,
    p.PRE_VOTE_RESPONSE: MEMBER,
    p.TIMEOUT_NOW: MEMBER,
    p.VOTE_REQUEST: MEMBER,
    p.VOTE_RESPONSE: MEMBER,
}

OPERATIONS: Final[Mapping[str, Mapping[str, Role]]] = {
    "$actors": {"watch": CLIENT, "group": CLIENT},
    "$cluster": dict.fromkeys(("change", "transfer", "snapshot"), ADMINISTRATOR) | {"status": CLIENT},
    "$log": {"read": CLIENT},
    "$probes": {"spawn": ADMINISTRATOR},
    "$raft": dict.fromkeys(("log", "digest", "snapshot"), ADMINISTRATOR) | {"status": CLIENT},
    "$replicas": dict.fromkeys(("show", "top", "outbox", "jobs", "cancel", "retry", "drop"), ADMINISTRATOR)
    | dict.fromkeys(("count", "delete", "set", "retry_all", "drop_all"), ADMINISTRATOR)
    | dict.fromkeys(("pause", "resume", "leases", "break", "erase", "migrate"), ADMINISTRATOR)
    | {"keys": CLIENT, "namesakes": CLIENT, "reads": MEMBER},
}

OPEN_ACTORS: Final = frozenset({"$counter", "$echo", "$kv", "$sleep"})
"""The application of `casty node`."""

OF_MEMBERS: Final = frozenset(OPERATIONS) - {"$actors", "$probes"}
"""Only a member's answer for these actors is true."""


CALL_BYTES_MAX: Final = 4096
"""No operation that a client may call needs a larger payload."""


def is_open(name: object) -> bool:
    """Whether all roles may send anything to this actor."""
    return type(name) is str and (not name.startswith("$") or name in OPEN_ACTORS)


def fields_of(message: object) -> dict[str, object]:
    """The message if it is a dict; else an empty one."""
    return cast("dict[str, object]", message) if isinstance(message, dict) else {}


def role_for_name(actor: str, size: int) -> Role:
    """The lowest role that may send this actor any payload of `size` bytes. It needs no decoding."""
    if is_open(actor):
        return CLIENT
    lowest = min(OPERATIONS.get(actor, {}).values(), default=MEMBER)
    return lowest if size <= CALL_BYTES_MAX else max(lowest, ADMINISTRATOR)


def role_for(actor: str, message: object, sender: str | None) -> Role:
    """The lowest role that may send this message. `sender` is a node id; None for a light client."""
    if is_open(actor):
        return CLIENT
    fields = fields_of(message)
    if type(op := fields.get("op")) is not str:
        return MEMBER
    if actor == "$actors" and op in ("watch", "group") and fields.get("node") != sender:
        return MEMBER  # it replaces an ask of that node
    return OPERATIONS.get(actor, {}).get(op, MEMBER)
