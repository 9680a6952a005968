"""Watches of actors on other nodes: one ask of `$actors` there, which is answered when the actor has ended
(WATCH-1).

An ask ends with its connection, so the watcher also learns that the node is gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from casty.actor import ActorRef, Terminated
from casty.cluster.node.node import Node
from casty.errors import CastyError, NodeUnreachableError
from casty.raft.types import NodeId

ACTOR: Final = "$actors"
"""It answers on every node; see `ActorService`."""


def _begun[T](work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """A task that has run its first step, so that nothing that follows can come before it."""
    return asyncio.Task(work, loop=asyncio.get_running_loop(), eager_start=True)


class RemoteWatches:
    """The watches of this node. All that watch one actor share an ask."""

    def __init__(self, node: Node, ask: Callable[[NodeId, str, Any, float | None], Awaitable[Any]]) -> None:
        """`ask` asks an actor on another node: node, name, message and timeout."""
        self._node = node
        self._ask_remote = ask
        self._open: dict[tuple[NodeId, str], asyncio.Task[Terminated]] = {}

    async def terminated(self, ref: ActorRef[Any], node_id: NodeId) -> Terminated:
        """Waits for the end of an actor on another node."""
        place = node_id, ref.address
        task = self._open.get(place)
        if task is None:
            task = self._open[place] = _begun(self._ask(ref, node_id))
            task.add_done_callback(lambda _: self._open.pop(place))
        return await asyncio.shield(task)

    async def _ask(self, ref: ActorRef[Any], node_id: NodeId) -> Terminated:
        request = {"op": "watch", "actor": ref.address, "node": self._node.known_as}
        try:
            reason, text = await self._ask_remote(node_id, ACTOR, request, None)
        except NodeUnreachableError:
            text = f"the connection with node {node_id} was lost, or there was none"
            return Terminated(ref, "unreachable", text)
        except (CastyError, TypeError, ValueError) as error:
            return Terminated(ref, "unreachable", str(error))
        is_known = reason in ("stopped", "failed", "unknown")
        return Terminated(ref, reason if is_known else "unreachable", str(text))

    def end(self) -> None:
        """Ends all watches."""
        for task in list(self._open.values()):
            task.cancel()
