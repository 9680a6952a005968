"""Watches remote actors by long-polling their node's `$actors` service until they terminate (WATCH-1).

The poll fails if the connection is lost, so the watcher also learns when the node becomes unreachable.

Each watch sends a new ask, because a reply already in flight may concern a previous actor with the same name.
If both asks concern the same actor, the peer replaces the earlier one, and the later reply resolves both.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Any, Final
from weakref import WeakKeyDictionary

from casty.actor import ActorRef, Terminated
from casty.base.futures import resolve
from casty.errors import ActorFailedError, CastyError, NodeUnreachableError
from casty.network.roles import Role
from casty.node.node import Node
from casty.raft.types import NodeId

ACTORS_SERVICE: Final = "$actors"
"""The address of the `ActorService` that runs on every node."""


class _Watchers:
    """The local callers that are waiting for the actor at one remote address to terminate."""

    def __init__(self) -> None:
        self.waiting: OrderedDict[int, asyncio.Future[Terminated | None]] = OrderedDict()
        """Each waiting caller's future, keyed by the sequence number of its ask."""
        self.latest = 0
        self._replaced = 0
        """The sequence number of the latest ask that the peer replaced with a newer one."""
        self._of_one_actor: WeakKeyDictionary[object, int] = WeakKeyDictionary()
        """Each watcher's latest ask among consecutively replaced asks, which all concern the same actor."""

    def record_replaced(self, number: int, watcher: object) -> None:
        """Release the watcher's earlier wait for the same actor, so that repeated watches do not pile up."""
        if number != self._replaced + 1:
            self._of_one_actor.clear()
        self._replaced = number
        if watcher is not None:
            earlier = self.waiting.get(self._of_one_actor.get(watcher, 0))
            if earlier is not None:
                resolve(earlier, None)
            self._of_one_actor[watcher] = number


class RemoteWatches:
    """Tracks this node's watches of remote actors, keeping only the latest ask per actor in flight."""

    def __init__(
        self, node: Node, ask: Callable[[NodeId, Role, str, Any, float | None], Awaitable[Any]]
    ) -> None:
        """Use `ask(node_id, role, address, message, timeout)` to send requests to other nodes."""
        self._node = node
        self._ask_remote = ask
        self._open: dict[tuple[NodeId, str], _Watchers] = {}

    async def terminated(
        self, ref: ActorRef[Any], node_id: NodeId, role: Role, watcher: object
    ) -> Terminated | None:
        """Wait for a remote actor to terminate. Return None if `watcher` starts a newer watch on the actor.

        The actor counts as unreachable unless its node has at least `role`.
        """
        loop = asyncio.get_running_loop()
        watchers = self._open.setdefault((node_id, ref.address), _Watchers())
        watchers.latest += 1
        number = watchers.latest
        watchers.waiting[number] = loop.create_future()
        # Start eagerly, so that the ask precedes later messages. The task outlives this call, because earlier
        # watchers depend on its reply.
        asyncio.Task(self._watch(ref, node_id, role, watcher, watchers, number), loop=loop, eager_start=True)
        try:
            return await watchers.waiting[number]
        finally:
            watchers.waiting.pop(number, None)

    async def _watch(
        self, ref: ActorRef[Any], node_id: NodeId, role: Role, watcher: object, watchers: _Watchers, number: int
    ) -> None:
        try:
            event = await self._ask(ref, node_id, role)
        except ActorFailedError as error:
            if number < watchers.latest:
                watchers.record_replaced(number, watcher)
                return
            event = Terminated(ref, "unreachable", str(error))
        finally:
            if number == watchers.latest:
                del self._open[node_id, ref.address]
        # An ask that found no actor did not replace earlier asks, which get their own replies.
        while event.reason != "unknown" and next(iter(watchers.waiting), number) < number:
            resolve(watchers.waiting.popitem(last=False)[1], event)
        if number in watchers.waiting:
            resolve(watchers.waiting[number], event)

    async def _ask(self, ref: ActorRef[Any], node_id: NodeId, role: Role) -> Terminated:
        """Send a watch request to the actor's node, and wait for the termination event.

        Raise ActorFailedError if the node refuses the request or replaces it with a newer one.
        """
        request = {"op": "watch", "actor": ref.address, "node": self._node.known_as}
        try:
            reason, text = await self._ask_remote(node_id, role, ACTORS_SERVICE, request, None)
        except ActorFailedError:
            raise
        except NodeUnreachableError:
            text = f"the connection with node {node_id} was lost or never established"
            return Terminated(ref, "unreachable", text)
        except (CastyError, TypeError, ValueError) as error:
            return Terminated(ref, "unreachable", str(error))
        is_known = reason in ("stopped", "failed", "unknown")
        return Terminated(ref, reason if is_known else "unreachable", str(text))
