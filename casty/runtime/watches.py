"""`Watches`: the actors whose end one actor wants to know."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, cast

from casty.actor import Actor, ActorRef, Terminated
from casty.base.arguments import shown_value
from casty.runtime.host import Host


class Owner(Protocol):
    """The part of a cell that this module needs."""

    actor: Actor[Any]

    @property
    def host(self) -> Host[Any]: ...
    @property
    def is_open(self) -> bool: ...
    def notify(self, hook: Callable[..., Awaitable[None]], *args: object) -> None: ...


class Watches:
    """Waits for the end of each watched actor in a task of its own, and reports it once."""

    __slots__ = ("_owner", "_tasks")

    def __init__(self, owner: Owner) -> None:
        self._owner = owner
        self._tasks: dict[ActorRef[Any], asyncio.Task[None]] = {}

    def add(self, ref: ActorRef[Any]) -> None:
        """Begins to watch an actor, unless it is watched already. Raises TypeError for anything but a ref."""
        if not isinstance(cast("object", ref), ActorRef):
            raise TypeError(f"watch takes the ref of an actor, not {shown_value(ref)}")
        if ref not in self._tasks:
            # It begins at once, so that what is sent to the actor after this call cannot end it unnoticed.
            self._tasks[ref] = asyncio.Task(self._watch(ref), loop=self._owner.host.loop, eager_start=True)

    async def _watch(self, ref: ActorRef[Any]) -> None:
        event = await ref.terminated()
        if self._owner.is_open:
            self._owner.notify(self.on_terminated, event)

    async def on_terminated(self, event: Terminated) -> None:
        """Calls the actor's hook, unless the watch has ended meanwhile."""
        if self._tasks.pop(event.ref, None) is not None:
            await self._owner.actor.on_terminated(event)

    def remove(self, ref: ActorRef[Any]) -> None:
        """Ends a watch, if there is one."""
        task = self._tasks.pop(ref, None)
        if task is not None:
            task.cancel()

    def end(self) -> None:
        """Ends all watches."""
        for ref in list(self._tasks):
            self.remove(ref)
