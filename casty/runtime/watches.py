"""`Watches`: the actors whose end one actor wants to know."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, cast

from casty.actor import Actor, ActorRef, Terminated
from casty.base.arguments import shown_value
from casty.base.containers import OrderedSet
from casty.runtime.host import Host


class Owner(Protocol):
    """The part of a cell that this module needs."""

    actor: Actor[Any]

    @property
    def host(self) -> Host[Any]: ...
    @property
    def is_open(self) -> bool: ...
    def notify(self, hook: Callable[..., Awaitable[None]], *args: object) -> None: ...


class _Watch:
    """One call of `watch` that was not reported yet."""

    __slots__ = ("incarnation", "reported", "task")

    task: asyncio.Task[None]

    def __init__(self, incarnation: object) -> None:
        self.incarnation = incarnation
        self.reported: Terminated | None = None
        """The last event of an earlier watch of the same ref that was reported since this one began."""

    def is_repeat(self, event: Terminated) -> bool:
        """Whether its event tells nothing new. One end on another node is one object."""
        before = self.reported
        if before is None:
            return False
        return event is before or event.reason == "unknown" or event.reason == before.reason == "unreachable"


class Watches:
    """Waits for the end of each watched actor in a task of its own, and reports it once.

    A ref is an address, so two watches of it may be of two actors. If the ref cannot tell, both watches begin,
    and their events show whether the second one only repeats the first.
    """

    __slots__ = ("__weakref__", "_open", "_owner")

    def __init__(self, owner: Owner) -> None:
        self._owner = owner
        self._open: dict[ActorRef[Any], OrderedSet[_Watch]] = {}

    def add(self, ref: ActorRef[Any]) -> None:
        """Begins to watch an actor, unless it is watched already. Raises TypeError for anything but a ref."""
        if not isinstance(cast("object", ref), ActorRef):
            raise TypeError(f"watch takes the ref of an actor, not {shown_value(ref)}")
        watch = _Watch(ref._incarnation)  # pyright: ignore[reportPrivateUsage] (it is not for users)
        watches = self._open.setdefault(ref, OrderedSet())
        earlier = next(reversed(watches), None)
        if earlier is None or earlier.incarnation != watch.incarnation:
            watches.add(watch)
            # It begins at once, so that what is sent to the actor after this call cannot end it unnoticed.
            work = self._watch(ref, watch, None if earlier is None else earlier.task)
            watch.task = asyncio.Task(work, loop=self._owner.host.loop, eager_start=True)

    async def _watch(self, ref: ActorRef[Any], watch: _Watch, earlier: asyncio.Task[None] | None) -> None:
        event = await ref._watch(self)  # pyright: ignore[reportPrivateUsage] (it is not for users)
        if event is None:
            self._forget(ref, watch)
            return
        if earlier is not None and not earlier.done():
            await asyncio.wait((earlier,))
        if self._owner.is_open:
            self._owner.notify(self.on_terminated, watch, event)

    async def on_terminated(self, watch: _Watch, event: Terminated) -> None:
        """Calls the actor's hook, unless the watch has ended meanwhile."""
        if self._forget(event.ref, watch) and not watch.is_repeat(event):
            for later in self._open.get(event.ref, ()):
                later.reported = event
            await self._owner.actor.on_terminated(event)

    def _forget(self, ref: ActorRef[Any], watch: _Watch) -> bool:
        """Returns whether the watch was open."""
        watches = self._open.get(ref)
        if watches is None or watch not in watches:
            return False
        watches.discard(watch)
        if not watches:
            del self._open[ref]
        return True

    def remove(self, ref: ActorRef[Any]) -> None:
        """Ends the watches of this ref, if there are any."""
        for watch in self._open.pop(ref, ()):
            watch.task.cancel()

    def end(self) -> None:
        """Ends all watches."""
        for ref in list(self._open):
            self.remove(ref)
