"""`Service`, the base class of the actors that a node offers to others, and `$actors`, which every node has
(spec WATCH-1, GROUP-1, SPAWN-1)."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Final, cast

from casty.actor import Actor, Context
from casty.base.containers import OrderedSet
from casty.base.text import shown
from casty.cluster.remote.spawning import Spawning
from casty.cluster.remote.watches import ACTOR
from casty.errors import CastyError, OverloadedError
from casty.runtime.context import MessageContext
from casty.runtime.registry import Registry

OPEN_MAX: Final = 100_000
"""The most asks that wait for an answer. They are long, so a peer could otherwise fill the memory."""

SWEEP_SIZE_MIN: Final = 64

LAST_ANSWERS_SECONDS: Final = 0.5
"""For the last answers of a node that shuts down. Only an actor that cannot be stopped needs so long."""

type Place = tuple[str, str, object]
"""The node that asks, the op and what it is about."""


class Service(Actor[dict[str, Any]]):
    """An actor that works on many asks at the same time. A wrong message does not stop it."""

    def __init__(self) -> None:
        self._replies: OrderedSet[asyncio.Task[None]] = OrderedSet()

    def on_error(self, exc: Exception) -> bool:
        return True

    def reply_later(
        self, ctx: Context[dict[str, Any]], answer: Coroutine[Any, Any, object]
    ) -> asyncio.Task[None]:
        """Replies from a task that ends with this actor. It begins in this call, so answers begin in order."""
        task = asyncio.Task(_reply(answer, ctx), loop=asyncio.get_running_loop(), eager_start=True)
        if not task.done():
            self._replies.add(task)
            task.add_done_callback(self._replies.discard)
        return task

    async def on_stop(self) -> None:
        for task in self._replies:
            task.cancel()


class ActorService(Service):
    """`$actors`: tells other nodes about the actors of this one, and spawns actors for them."""

    def __init__(self, registry: Registry, spawning: Spawning) -> None:
        super().__init__()
        self._registry = registry
        self._spawning = spawning
        self.open: dict[Place, tuple[MessageContext, asyncio.Task[None]]] = {}
        self._sweep_size = SWEEP_SIZE_MIN
        self._spawned = 0

    async def receive(self, msg: dict[str, Any], ctx: Context[dict[str, Any]]) -> None:
        self._make_room()
        match msg:
            case {"op": "watch", "actor": str(address), "node": str(node_id)}:
                # By cell: the watch of an actor that has just ended must still get its answer.
                self._answer((node_id, "watch", self._registry.find(address)), self._end_of(address), ctx)
            case {"op": "group", "group": str(name), "known": int(known), "node": str(node_id)}:
                self._answer((node_id, "group", name), self._members_of(name, known), ctx)
            case {"op": "spawn", "class": str(kind), "name": (str() | None) as name, "arguments": dict()}:
                self._spawned += 1
                place = "", "spawn", str(self._spawned)
                self._answer(place, self._spawning.spawn(kind, name, msg["arguments"]), ctx)
            case _:
                error = f"{ACTOR} takes the ops watch, group and spawn with their fields, not {shown(msg)}"
                raise ValueError(error)

    def _make_room(self) -> None:
        """Forgets the asks whose connections have ended. Raises OverloadedError if too many are left."""
        if len(self.open) < self._sweep_size:
            return
        for place in [place for place, (ctx, _) in self.open.items() if not ctx.is_awaited]:
            self.open.pop(place)[1].cancel()
        if len(self.open) >= OPEN_MAX:
            raise OverloadedError(f"{OPEN_MAX:,} asks of {ACTOR} wait for an answer{self._registry.on_node()}")
        self._sweep_size = min(max(SWEEP_SIZE_MIN, 2 * len(self.open)), OPEN_MAX)

    def _answer(self, place: Place, answer: Coroutine[Any, Any, Any], ctx: Context[dict[str, Any]]) -> None:
        """Replies when the answer is there. An earlier ask of the same node about the same thing fails."""
        if place in self.open:
            earlier, task = self.open.pop(place)
            earlier.fail(CastyError("a later ask has replaced this one"))
            task.cancel()
        task = self.reply_later(ctx, answer)
        if not task.done():
            self.open[place] = cast("MessageContext", ctx), task
            task.add_done_callback(lambda done: self._forget(place, done))

    def _forget(self, place: Place, task: asyncio.Task[None]) -> None:
        if place in self.open and self.open[place][1] is task:
            del self.open[place]

    async def _end_of(self, address: str) -> list[str]:
        cell = self._registry.find(address)
        if cell is None:
            return ["unknown", f"there is no actor {address}{self._registry.on_node()}"]
        event = await cell.ref.terminated()
        return [event.reason, event.text]

    async def _members_of(self, name: str, known: int) -> list[Any]:
        groups = self._registry.groups
        while True:
            number, members = groups.members_here(name)
            if number != known:
                return [number, members]
            await groups.changed(name)

    async def on_stop(self) -> None:
        """Answers the open watches first, because all actors of this node have ended."""
        watches = [task for (_, op, _), (_, task) in self.open.items() if op == "watch"]
        if watches:
            await asyncio.wait(watches, timeout=LAST_ANSWERS_SECONDS)
        await super().on_stop()


async def _reply(answer: Coroutine[Any, Any, object], ctx: Context[dict[str, Any]]) -> None:
    ctx.reply(await answer)
