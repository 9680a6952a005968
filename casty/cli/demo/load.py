"""The load of the demonstration: sends commands to the cluster, and notes which were acknowledged."""

from __future__ import annotations

import asyncio
from typing import Any

from casty.cluster.system import DistributedActorSystem
from casty.errors import ActorUnavailableError, AskTimeoutError

LANES = 8
"""Number of simultaneous commands."""

RETRY_SECONDS = 0.05


class Load:
    """Puts numbered keys through the current leader. A key is not put again after it was acknowledged.

    `acknowledged` has the keys that a node confirmed; none may be lost. `uncertain` has those without a clear
    answer.
    """

    def __init__(self, system: DistributedActorSystem) -> None:
        self.acknowledged: set[str] = set()
        self.uncertain: set[str] = set()
        self.refused = 0
        self._system = system
        self._next = 0
        self._leader: str | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._running = True

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._lane()) for _ in range(LANES)]

    async def stop(self) -> None:
        """Waits for the running commands, and stops."""
        self._running = False
        await asyncio.gather(*self._tasks)

    def cancel(self) -> None:
        """Ends the running commands at once. Has no effect after `stop`."""
        for task in self._tasks:
            task.cancel()

    async def _lane(self) -> None:
        while self._running:
            self._next += 1
            await self._put(f"key-{self._next:05}")

    async def _put(self, key: str) -> None:
        request = {"op": "put", "key": key, "value": key[::-1]}
        while self._running:
            answer = await self._ask(request)
            if answer is None:
                self.uncertain.add(key)
                return
            if answer["ok"]:
                self.acknowledged.add(key)
                return
            if not answer["definite"]:
                self.uncertain.add(key)
                return
            self.refused += 1
            self._leader = answer["leader"]
            await asyncio.sleep(RETRY_SECONDS)

    async def _ask(self, request: dict[str, Any]) -> dict[str, Any] | None:
        """The answer of the leader; None if there was none, and the outcome is unknown."""
        nodes = sorted(self._system.peers)
        if not nodes:
            return _NOBODY
        known = self._leader
        target = known if known is not None and known in nodes else nodes[self._next % len(nodes)]
        try:
            answer: dict[str, Any] = await self._system.ref(target, "$kv").ask(request, timeout=3.0)
        except (ActorUnavailableError, AskTimeoutError):
            self._leader = None
            return None
        return answer


_NOBODY: dict[str, Any] = {"ok": False, "definite": True, "leader": None}
