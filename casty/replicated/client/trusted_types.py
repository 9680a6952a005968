"""`TrustedTypes`: the classes that a node or a light client has named in `ref`."""

from __future__ import annotations

from typing import Any, get_origin

from casty.replicated.api.actor import ReplicatedActor
from casty.runtime.message_types import message_hint
from casty.values.registry import TypeRegistry


class TrustedTypes:
    """Remembers the classes, because a program may call `ref` for each message."""

    def __init__(self, types: TypeRegistry) -> None:
        self._types = types
        self.known: set[Any] = {None}

    def add(self, actor: Any) -> None:
        """Accepts the messages of a class of actors in replies, and trusts its package (spec VALUE-2)."""
        if actor not in self.known:
            self.known.add(actor)
            self._types.admit(message_hint(actor), for_replies=True)
            if (kind := get_origin(actor) or actor) is not ReplicatedActor:
                self._types.trust(kind)
