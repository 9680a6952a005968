"""`Service`, the base class of the actors that a node offers to others, and `$actors`, which every node has
(spec WATCH-1, GROUP-1)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, cast

from casty.actor import Actor, Context
from casty.base.containers import OrderedSet
from casty.base.text import shown
from casty.errors import CastyError, OverloadedError
from casty.network.options import checked_node_id
from casty.remote.watches import ACTOR
from casty.runtime.context import MessageContext
from casty.runtime.registry import Registry, check_name

OPEN_MAX: Final = 100_000
"""The most asks of one op that wait for an answer. They are long, so a peer could otherwise fill the memory."""

SWEEP_SIZE_MIN: Final = 64

LAST_ANSWERS_SECONDS: Final = 0.5
"""For the last answers of a node that shuts down. Only an actor that cannot be stopped needs so long."""

type Place = tuple[str, object]
"""The node that asks, and what it is about."""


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


class OpenAsks:
    """The asks of one op that wait for their answers. Each op has its own limit, so none blocks another."""

    def __init__(self, service: Service, registry: Registry) -> None:
        self._service = service
        self._registry = registry
        self.open: dict[Place, tuple[MessageContext, asyncio.Task[None]]] = {}
        self._sweep_size = SWEEP_SIZE_MIN

    def answer(
        self, place: Place, ctx: Context[dict[str, Any]], find: Callable[[], Coroutine[Any, Any, object]]
    ) -> None:
        """Replies when `find` has the answer. An earlier ask of the same place fails."""
        if place in self.open:
            earlier, task = self.open.pop(place)
            earlier.fail(CastyError("a later ask has replaced this one"))
            task.cancel()
        self._make_room()
        task = self._service.reply_later(ctx, find())
        if not task.done():
            self.open[place] = cast("MessageContext", ctx), task
            task.add_done_callback(lambda done: self._forget(place, done))

    def _make_room(self) -> None:
        """Forgets the asks whose connections have ended. Raises OverloadedError if too many are left."""
        if len(self.open) < self._sweep_size:
            return
        for place in [place for place, (ctx, _) in self.open.items() if not ctx.is_awaited]:
            self.open.pop(place)[1].cancel()
        if len(self.open) >= OPEN_MAX:
            raise OverloadedError(f"{OPEN_MAX:,} asks of {ACTOR} wait for an answer{self._registry.on_node()}")
        self._sweep_size = min(max(SWEEP_SIZE_MIN, 2 * len(self.open)), OPEN_MAX)

    def _forget(self, place: Place, task: asyncio.Task[None]) -> None:
        if place in self.open and self.open[place][1] is task:
            del self.open[place]


class ActorService(Service):
    """`$actors`: tells other nodes about the actors of this one."""

    def __init__(self, registry: Registry) -> None:
        super().__init__()
        self._registry = registry
        self.watches = OpenAsks(self, registry)
        self.groups = OpenAsks(self, registry)

    async def receive(self, msg: dict[str, Any], ctx: Context[dict[str, Any]]) -> None:
        match msg:
            case {"op": "watch", "actor": str(address), "node": str(node_id)}:
                checked_node_id(node_id)
                # By cell: the watch of an actor that has just ended must still get its answer.
                cell = self._registry.find(address)
                self.watches.answer((node_id, cell), ctx, partial(self._end_of, address))
            case {"op": "group", "group": str(name), "known": int(known), "node": str(node_id)}:
                checked_node_id(node_id)
                check_name(name, "group")
                self.groups.answer((node_id, name), ctx, partial(self._members_of, name, known))
            case _:
                raise ValueError(f"{ACTOR} takes the ops watch and group with their fields, not {shown(msg)}")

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
        watches = [task for _, task in self.watches.open.values()]
        if watches:
            await asyncio.wait(watches, timeout=LAST_ANSWERS_SECONDS)
        await super().on_stop()


async def _reply(answer: Coroutine[Any, Any, object], ctx: Context[dict[str, Any]]) -> None:
    try:
        ctx.reply(await answer)
    except CastyError as error:
        cast("MessageContext", ctx).fail(error)
