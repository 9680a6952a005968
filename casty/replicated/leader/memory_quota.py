"""Keeps the store small enough to fit in every member's memory (spec REQUEST-10).

A member that cannot page advertises a limit, and `Pipeline.commit` enforces the lowest. Disk quotas need only
a majority, because a member with a full disk can wait, but one that runs out of memory is killed.
"""

import logging
from typing import Final

from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.sorted_map import OrderedMap
from casty.base.text import in_units
from casty.errors import StoreFullError
from casty.network.connection import Connection
from casty.network.observer import MeshObserver
from casty.node.endpoint import TICK_SECONDS
from casty.node.node import Node
from casty.node.status import MemorySection
from casty.raft.types import ServerId
from casty.raft_host.host import RaftHost
from casty.replicated.store.memory import StoreMemory
from casty.replicated.store.state_machine import Store
from casty.wire.messages import Peers

logger = logger_of(__name__)

REMEDY: Final = "delete data, or raise max_store_size"


class MemoryQuota(MeshObserver):
    """Tracks every member's memory limit, including offline members, since they may come back online."""

    def __init__(self, node: Node, host: RaftHost, store: Store) -> None:
        self.memory = StoreMemory(host, store)
        self.waited_seconds = 0.0
        """Approximately how long writes have waited for snapshots to advance, in total."""
        self._node = node
        self._host = host
        self._store = store
        self._reported: dict[ServerId, int] = {}
        self._log = LimitedLogger(logger, node.log_limiter)
        host.mesh.subscribe(self)
        node.on_tick(self._tick)

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        if connection.server is None:
            return
        if message.max_store_size is not None:
            self._reported[connection.server] = message.max_store_size
            self._keep_members()
        elif message.clock is not None:  # a health report, rather than a list of peers
            self._reported.pop(connection.server, None)

    def _keep_members(self) -> None:
        configuration = self._host.cluster.configuration
        members = () if configuration is None else configuration.servers
        self._reported = {server: limit for server, limit in self._reported.items() if server in members}

    def _tick(self) -> None:
        self._keep_members()
        status = self.status()
        if status["is_waiting"]:
            self.waited_seconds += TICK_SECONDS
        if status["is_low"]:
            if status["is_full"]:
                level = logging.ERROR
                state = "full"
            else:
                level = logging.WARNING
                state = "nearly full"
            sizes = (
                f"it uses {in_units(status['size'])} of memory, and its limit is {in_units(status['limit'])}"
            )
            why = status["obstacle"] or "most of that is its index"
            text = (
                f"the store of {self._node.known_as} is {state}: {sizes}; "
                f"it cannot free memory, because {why}; {REMEDY}"
            )
            self._log.log(level, text, key=("store", state))

    def status(self) -> MemorySection:
        """Return the "memory" section of the node's status."""
        return {**self.memory.status(), "refusing": str(self.refusing or "")}

    def is_reached(self, data: OrderedMap) -> bool:
        """Return whether `data` fills the memory of any member, so that `refusal` must be consulted."""
        if self._reported and data.total_bytes >= min(self._reported.values()):
            return True
        return self.memory.has_reached(data)

    def refusal(self, data: OrderedMap, fraction: float = 1.0) -> StoreFullError | None:
        """Return an error if `data` takes `fraction` of the memory of a member that cannot page."""
        limits = {server.node_id: limit for server, limit in self._reported.items()}
        if self.memory.obstacle() is not None:
            limits[self._node.identity.node_id] = self.memory.capacity(data)
        if not limits:
            return None
        least = min(limits.values())
        # A limit may include data on disk, but the allowance above it must fit in memory.
        allowance = (fraction - 1) * min(least, self.memory.limit)
        if data.total_bytes < least + allowance:
            return None
        names = ", ".join(sorted(name for name, limit in limits.items() if limit == least))
        return StoreFullError(f"the store has reached its limit of {in_units(least)} on {names}; {REMEDY}")

    @property
    def refusing(self) -> StoreFullError | None:
        """The error that rejects writes because the store is full, or None if the store is below its limit."""
        return self.refusal(self._store.data)
