"""An actor system that exposes accidental reliance on objects shared between actors."""

from collections.abc import Callable
from functools import partial
from typing import Any

from casty.actor import ActorRef
from casty.serialization.value_codec import copy_value
from casty.system import ActorSystem


class CopyingActorSystem(ActorSystem):
    """An `ActorSystem` that copies every message and reply, as a network would (ACTOR-7).

    It takes the same arguments as `ActorSystem`. If a message cannot be serialized, the sender gets
    `SerializationError`. If a reply cannot be serialized, `ask` raises `ResultLostError`.

    Example:
        >>> from casty.testing import CopyingActorSystem, Probe, run
        >>> async def main():
        ...     async with CopyingActorSystem() as system:
        ...         probe = Probe[list[int]]()
        ...         ref = await system.spawn(lambda: probe)
        ...         sent = [1, 2]
        ...         await ref.send(sent)
        ...         received, _ = await probe.next()
        ...         return received == sent, received is sent
        >>> run(main)
        (True, False)
    """

    def _copier(self) -> Callable[..., Any]:
        return partial(copy_value, keep=ActorRef)
