"""`Gate`: applies the table of roles to all that peers send, and logs administrative calls (spec HELLO-15)."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import islice
from typing import Final, cast

from casty.base import _protocol as p
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.text import shown
from casty.network.connection import Connection
from casty.network.node import Node
from casty.network.roles import (
    ADMINISTRATOR,
    FRAMES,
    MEMBER,
    Role,
    fields_of,
    role_for,
)
from casty.wire.frames import Frame
from casty.wire.messages import ActorMessage, AskRequest, AskResponse, ErrorFrame, Peers, Undecodable

logger = logger_of(__name__)

LOGGED: Final = ("add", "learn", "remove", "to", "actor", "id", "name", "prefix", "attribute", "token")
"""The fields of a call that the log shows. Others may hold data of the application."""


class Gate:
    """Refuses at once, with an answer that says why. The connection stays open."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._log = LimitedLogger(logger, node.log_limiter)

    def admit(self, connection: Connection, frame: Frame) -> object:
        """The decoded frame; None if it is refused. Raises ProtocolError if it is malformed."""
        wire = self._node.wire
        if connection.role < (needed := FRAMES.get(frame.type, MEMBER)):
            text = self._refuse(connection, f"the frame {p.TYPE_NAMES.get(frame.type)}", needed)
            connection.send(wire.encode(ErrorFrame("FRAME_NOT_PERMITTED", "HELLO-15", text)))
            return None
        message = wire.decode(frame)
        if isinstance(message, Peers) and connection.role < MEMBER:  # it speaks only for itself
            return Peers(message.node_id, (), leaving=message.leaving, client_of=message.client_of)
        if not isinstance(message, ActorMessage | AskRequest) or isinstance(message.message, Undecodable):
            return message
        needed = role_for(message.actor, message.message, connection.server and connection.node_id)
        if connection.role >= needed:
            if needed is ADMINISTRATOR:
                log_call(message.actor, message.message, _who(connection))
            return message
        text = self._refuse(connection, _call(message.actor, message.message), needed)
        if isinstance(message, AskRequest):
            connection.send(wire.encode(AskResponse(message.id, None, "NOT_PERMITTED", None, text)))
        else:
            connection.send(wire.encode(ErrorFrame("FRAME_NOT_PERMITTED", "HELLO-15", text)))
        return None

    def _refuse(self, connection: Connection, what: str, needed: Role) -> str:
        """Counts and logs a refusal. Returns its text."""
        assert connection.caller is not None, "without TLS, every peer has the highest role"
        self._node.refused["role"] += 1
        text = f"{what} {connection.caller.missing_role(needed)}"
        key = ("role", connection.caller.name)
        self._log.warning(f"refused {_who(connection)}: {text}", key=key, burst=20)
        return text


def log_call(actor: str, message: object, who: str) -> None:
    """Logs an administrative call. Of a backup it logs only the first part."""
    fields = fields_of(message)
    if (actor, fields.get("op")) != ("$cluster", "snapshot") or fields.get("backup") is None:
        logger.info("administrative call of %s: %s", who, _call(actor, message))


def _call(actor: str, message: object) -> str:
    fields = fields_of(message)
    details = "".join(f" {name}={_listed(fields[name])}" for name in LOGGED if fields.get(name))
    return f"{shown(actor)} op={shown(fields.get('op'))}{details}"


def _listed(value: object) -> str:
    items = cast("Iterable[object]", value) if isinstance(value, list | tuple | deque) else [value]
    return ",".join(map(shown, islice(items, p.MEMBERS_MAX)))


def _who(connection: Connection) -> str:
    caller = connection.caller
    certificate = "no certificate" if caller is None else f"certificate {caller.name!r}, {caller.role}"
    return f"node {connection.node_id} at {connection.peer_host} ({certificate})"
