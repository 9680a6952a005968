"""`Spawning`: spawns actors on other nodes, and actors here for other nodes (spec SPAWN-1)."""

from __future__ import annotations

from typing import Any, Final, get_origin

from casty.actor import Actor, ActorRef
from casty.base.arguments import shown_value
from casty.base.exceptions import text_of
from casty.base.text import shown
from casty.errors import (
    ActorStartError,
    ActorUnavailableError,
    CastyError,
    NameTakenError,
    NodeUnreachableError,
    ProtocolError,
    SystemStoppedError,
    UnknownTypeError,
)
from casty.network.node import Node
from casty.raft.types import NodeId
from casty.remote.messaging import RemoteMessaging
from casty.remote.watches import ACTOR
from casty.values.types import is_local, wire_name

ERRORS: Final[dict[str, type[CastyError]]] = {
    "name_taken": NameTakenError,
    "failed": ActorStartError,
    "not_admitted": UnknownTypeError,
    "stopping": NodeUnreachableError,
}
"""What the caller gets for each answer but `spawned`."""


class Spawning:
    """Owns the classes of which other nodes may spawn actors here. No message can construct any other class."""

    def __init__(self, node: Node, remote: RemoteMessaging) -> None:
        self._node = node
        self._remote = remote
        self._admitted: dict[str, type[Actor[Any]]] = {}
        self._names: dict[type, str] = {}
        """The classes that were given a name."""

    def admit(self, actor: type[Actor[Any]], name: str | None) -> None:
        """Lets other nodes spawn actors of this class. Raises TypeError and ValueError."""
        kind: Any = get_origin(actor) or actor
        if not (isinstance(kind, type) and Actor in kind.__mro__):
            raise TypeError(f"register_actor takes an Actor class, not {shown_value(actor)}")
        if name is None and is_local(kind):
            raise ValueError(f"{kind.__qualname__} is local to a function; register it with a name")
        known = self._admitted.setdefault(name or wire_name(kind), actor)
        if known is not actor:
            raise ValueError(f"{name!r} is the name of {known!r} already, so it cannot be that of {actor!r}")
        if name is not None:
            self._names[kind] = name

    async def spawn(self, kind: str, name: str | None, arguments: dict[str, Any]) -> list[str]:
        """Spawns an actor for another node. Returns the result and, if that is `spawned`, the address; else a
        text."""
        actor = self._admitted.get(kind)
        if actor is None:
            text = f"actors of {shown(kind)} are not admitted{self._node.registry.on_node()}"
            return ["not_admitted", f"{text}: call system.register_actor(...) with the class there"]
        try:
            ref = await self._node.registry.spawn(actor, (), name, None, arguments, None)
        except NameTakenError as error:
            return ["name_taken", str(error)]
        except SystemStoppedError:
            return ["stopping", f"node {self._node.known_as} is shutting down; nothing was spawned"]
        except Exception as error:
            return ["failed", str(error) if isinstance(error, ActorStartError) else text_of(error, repr)]
        return ["spawned", ref.address]

    async def spawn_on(
        self, node_id: NodeId, actor: type[Actor[Any]], name: str | None, arguments: dict[str, Any]
    ) -> ActorRef[Any]:
        """See `MessagingMixin.spawn_on`."""
        await self._node.require_running("spawn_on()")
        await self._node.start_finished.wait()
        kind = get_origin(actor) or actor
        what = self._names.get(kind) or wire_name(kind)
        request = {"op": "spawn", "class": what, "name": name, "arguments": arguments}
        try:
            answer = await self._remote.ask_remote(node_id, ACTOR, request, None)
        except ActorUnavailableError as error:
            raise type(error)(f"spawn of {what} on node {node_id}: {error}") from None
        except UnknownTypeError as error:  # of an argument
            hint = "system.register_actor(...) there admits the class and the types of its arguments"
            raise UnknownTypeError(f"spawn of {what} on node {node_id}: {hint}; {error}") from None
        match answer:
            case ["spawned", str(address)]:
                return self._remote.ref(node_id, address)
            case [str(result), str(text)] if result in ERRORS:
                raise ERRORS[result](f"{text} (spawn on node {node_id})")
            case _:
                text = f"node {node_id} has answered {shown(answer)} to the spawn of {what}"
                raise ProtocolError("BAD_MESSAGE", "SPAWN-1", text)
