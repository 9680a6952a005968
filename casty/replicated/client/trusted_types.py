"""Allows a node or client to decode the types of the actor classes that it passes to `ref`."""

from typing import Any, get_origin

from casty.replicated.api.actor import ReplicatedActor
from casty.runtime.message_types import message_hint
from casty.serialization.registry import TypeRegistry


class TrustedTypes:
    """Registers each actor class only once, because an application may call `ref` for every message."""

    def __init__(self, types: TypeRegistry) -> None:
        self._types = types
        self.known: set[Any] = {None}

    def add(self, actor: Any) -> None:
        """Accept an actor class's message types in replies, and trust the class's package (spec VALUE-2)."""
        if actor not in self.known:
            self.known.add(actor)
            self._types.admit(message_hint(actor), for_replies=True)
            kind = get_origin(actor) or actor
            if kind is not ReplicatedActor:
                self._types.trust(kind)
