"""`CopyingActorSystem` finds objects that two actors share by mistake."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from casty.actor import ActorRef
from casty.system import ActorSystem
from casty.values.value_codec import copy_value


class CopyingActorSystem(ActorSystem):
    """An `ActorSystem` that copies messages and replies, as a network does (ACTOR-7).

    A message that cannot be copied raises SerializationError in its sender. For such a reply, the asker gets
    ResultLostError.
    """

    def _copier(self) -> Callable[[Any], Any]:
        return partial(copy_value, keep=ActorRef)
