"""Watches of actors on other nodes: one ask of `$actors` there, which is answered when the actor has ended
(WATCH-1).

An ask ends with its connection, so the watcher also learns that the node is gone.

Each watch sends an ask of its own, because the answer to an earlier one may be on its way, and be about an
earlier actor of that name. If the actor is the same, the other node replaces the earlier ask. The later answer
then counts for both.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final
from weakref import WeakKeyDictionary

from casty.actor import ActorRef, Terminated
from casty.base.futures import resolve
from casty.errors import ActorFailedError, CastyError, NodeUnreachableError
from casty.network.node import Node
from casty.raft.types import NodeId

ACTOR: Final = "$actors"
"""It answers on every node; see `ActorService`."""


class _Watchers:
    """Those who wait for the end of an actor at one address."""

    def __init__(self) -> None:
        self.waiting: dict[int, asyncio.Future[Terminated | None]] = {}
        """By the number of their ask."""
        self.latest = 0
        self._replaced = 0
        """The last ask that was replaced."""
        self._of_one_actor: WeakKeyDictionary[object, int] = WeakKeyDictionary()
        """The last ask of each watcher in an unbroken series of replaced asks."""

    def note_replaced(self, number: int, watcher: object) -> None:
        """Ends an earlier call of the watcher for the same actor, so that repeated watches do not pile up."""
        if number != self._replaced + 1:
            self._of_one_actor.clear()
        self._replaced = number
        if watcher is not None:
            if (earlier := self.waiting.get(self._of_one_actor.get(watcher, 0))) is not None:
                resolve(earlier, None)
            self._of_one_actor[watcher] = number


class RemoteWatches:
    """The watches of this node. For each actor, only the latest ask stays open."""

    def __init__(self, node: Node, ask: Callable[[NodeId, str, Any, float | None], Awaitable[Any]]) -> None:
        """`ask` asks an actor on another node: node, name, message and timeout."""
        self._node = node
        self._ask_remote = ask
        self._open: dict[tuple[NodeId, str], _Watchers] = {}

    async def terminated(self, ref: ActorRef[Any], node_id: NodeId, watcher: object) -> Terminated | None:
        """Waits for the end of an actor on another node. See `ActorRef._watch`."""
        loop, watchers = asyncio.get_running_loop(), self._open.setdefault((node_id, ref.address), _Watchers())
        number = watchers.latest = watchers.latest + 1
        watchers.waiting[number] = loop.create_future()
        # The ask leaves at once, before what follows. It outlives this call, because earlier ones need it.
        asyncio.Task(self._watch(ref, node_id, watcher, watchers, number), loop=loop, eager_start=True)
        try:
            return await watchers.waiting[number]
        finally:
            del watchers.waiting[number]

    async def _watch(
        self, ref: ActorRef[Any], node_id: NodeId, watcher: object, watchers: _Watchers, number: int
    ) -> None:
        try:
            event = await self._ask(ref, node_id)
        except ActorFailedError as error:
            if number < watchers.latest:
                watchers.note_replaced(number, watcher)
                return
            event = Terminated(ref, "unreachable", str(error))
        finally:
            if number == watchers.latest:
                del self._open[node_id, ref.address]
        for asked, ended in watchers.waiting.items():
            # An ask that finds no actor has replaced none.
            if asked == number or (asked < number and event.reason != "unknown"):
                resolve(ended, event)

    async def _ask(self, ref: ActorRef[Any], node_id: NodeId) -> Terminated:
        """Raises ActorFailedError if the other node refuses the ask, or has replaced it."""
        request = {"op": "watch", "actor": ref.address, "node": self._node.known_as}
        try:
            reason, text = await self._ask_remote(node_id, ACTOR, request, None)
        except ActorFailedError:
            raise
        except NodeUnreachableError:
            text = f"the connection with node {node_id} was lost, or there was none"
            return Terminated(ref, "unreachable", text)
        except (CastyError, TypeError, ValueError) as error:
            return Terminated(ref, "unreachable", str(error))
        is_known = reason in ("stopped", "failed", "unknown")
        return Terminated(ref, reason if is_known else "unreachable", str(text))
