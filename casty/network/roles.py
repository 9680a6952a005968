"""What each role may send: the one table of frames, operations and state machines (spec HELLO-15). Pure.

Default deny: what the table does not name is for members only. Actors and state machines of the application
are open to all roles. Their names do not begin with `$`.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Final, cast

from casty.base import _protocol as p


class Role(IntEnum):
    """Each role may do all that the lower ones may. A member holds the log, so no limit could bind it."""

    CLIENT = 1
    ADMINISTRATOR = 2
    MEMBER = 3

    def __str__(self) -> str:
        return self.name.lower()

    @property
    def unit(self) -> str:
        """The organizational unit (OU) of a certificate with this role."""
        return f"casty-{self}"


CLIENT, ADMINISTRATOR, MEMBER = Role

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
    "$actors": {"watch": CLIENT, "group": CLIENT, "relay": CLIENT, "spawn": ADMINISTRATOR, "deliver": MEMBER},
    "$cluster": dict.fromkeys(("change", "transfer", "snapshot"), ADMINISTRATOR) | {"status": CLIENT},
    "$log": dict.fromkeys(("execute", "read", "renew", "watch"), CLIENT),
    "$raft": dict.fromkeys(("log", "digest", "snapshot"), ADMINISTRATOR) | {"status": CLIENT},
    "$replicas": dict.fromkeys(("show", "outbox", "retry", "drop"), ADMINISTRATOR)
    | {"query": CLIENT, "keys": CLIENT},
}

OPEN_ACTORS: Final = frozenset({"$echo", "$kv", "$sleep"})
"""The application of `casty node`."""

OPEN_MACHINES: Final = frozenset({"$leases", "$replicas", "$sessions"})
"""A command for `$replicas` is always a message for an actor. Only the leader makes the stored writes."""

OF_MEMBERS: Final = frozenset(OPERATIONS) - {"$actors"}
"""Only a member's answer for these actors is true."""


def is_open(name: object, own: frozenset[str] = OPEN_ACTORS) -> bool:
    """Whether all roles may send anything to this actor; with OPEN_MACHINES, to this state machine."""
    return type(name) is str and (not name.startswith("$") or name in own)


def fields_of(message: object) -> dict[str, object]:
    """The message if it is a dict; else an empty one."""
    return cast("dict[str, object]", message) if isinstance(message, dict) else {}


def role_for(actor: str, message: object, sender: str | None) -> Role:
    """The lowest role that may send this message. `sender` is a node id; None for a light client."""
    if is_open(actor):
        return CLIENT
    fields = fields_of(message)
    if type(op := fields.get("op")) is not str:
        return MEMBER
    match actor, op:
        case "$actors", "relay" if not is_open(fields.get("actor")):  # the next node would see a member
            return MEMBER
        case "$actors", "watch" | "group" if fields.get("node") != sender:  # it replaces an ask of that node
            return MEMBER
        case "$log", "execute" if not is_open(fields.get("machine"), OPEN_MACHINES):
            return MEMBER
        case _:
            return OPERATIONS.get(actor, {}).get(op, MEMBER)
