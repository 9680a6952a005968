"""Keeps the store small enough to fit in every member's memory (spec REQUEST-10).

Each member advertises its `max_store_size`, and `Pipeline.commit` enforces the lowest. Disk quotas need only
a majority, because a member with a full disk can wait, but one that runs out of memory is killed.
"""

from __future__ import annotations

import logging
from typing import Any, Final

from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.text import in_units
from casty.errors import StoreFullError
from casty.log.host import RaftHost
from casty.network.connection import Connection
from casty.network.node import Node
from casty.network.observer import MeshObserver
from casty.raft.types import ServerId
from casty.replicated.store.state_machine import Store
from casty.wire.messages import Peers

logger = logger_of(__name__)

WARNING_SHARE: Final = 0.8
"""Warn when the store reaches this fraction of its limit."""

REMEDY: Final = "delete data, or raise max_store_size"


class MemoryQuota(MeshObserver):
    """Tracks every member's memory limit, including offline members, since they may come back online."""

    def __init__(self, node: Node, host: RaftHost, store: Store) -> None:
        self.least = self._own = node.options.max_store_size
        """The lowest limit, in bytes."""
        self._node = node
        self._host = host
        self._store = store
        self._reported: dict[ServerId, int] = {}
        self._log = LimitedLogger(logger, node.log_limiter)
        host.mesh.subscribe(self)
        node.on_tick(self._tick)

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        if message.max_store_size is not None and connection.server is not None:
            self._reported[connection.server] = message.max_store_size
            self._keep_members()

    def _keep_members(self) -> None:
        configuration = self._host.cluster.configuration
        members = () if configuration is None else configuration.servers
        self._reported = {server: limit for server, limit in self._reported.items() if server in members}
        self.least = min([self._own, *self._reported.values()])

    def _tick(self) -> None:
        self._keep_members()
        status = self.status()
        if status["is_low"]:
            if status["is_full"]:
                level = logging.ERROR
                state = "full"
            else:
                level = logging.WARNING
                state = "nearly full"
            sizes = f"it uses {in_units(status['size'])} of memory, and its limit is {in_units(self._own)}"
            text = f"the store of {self._node.known_as} is {state}: {sizes}; {REMEDY}"
            self._log.log(level, text, key=("store", state))

    def status(self) -> dict[str, Any]:
        """Return the "memory" section of the node's status."""
        size = self._store.data.size
        limit = self._own
        return {"size": size, "limit": limit, "is_low": size >= WARNING_SHARE * limit, "is_full": size >= limit}

    def refusal(self, size: int, fraction: float = 1.0) -> StoreFullError | None:
        """Return an error if `size` is at least `fraction` times the lowest memory limit, or else None."""
        if size < fraction * self.least:
            return None
        limits = {server.node_id: limit for server, limit in self._reported.items()}
        limits[self._node.identity.node_id] = self._own
        names = ", ".join(sorted(name for name, limit in limits.items() if limit == self.least))
        return StoreFullError(f"the store has reached its limit of {in_units(self.least)} on {names}; {REMEDY}")

    @property
    def refusing(self) -> StoreFullError | None:
        """The error that rejects writes because the store is full, or None if the store is below its limit."""
        return self.refusal(self._store.data.size)
