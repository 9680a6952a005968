"""Opens, closes and releases a host's shards during one lease.

A shard is released only after its last actor has stopped, and the lease is released only after every actor has
stopped or the lease has run out. Together with the table, this keeps two instances apart (ACTOR-109).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any, Final

from casty.base.containers import OrderedSet
from casty.base.logs import logger_of
from casty.distributed.plan import newly_assigned, shards_to_close
from casty.distributed.shard import HostedType, Shard
from casty.distributed.tables import TableClient, TableCopy
from casty.node.node import Node
from casty.replicated.leases.client import Lease
from casty.replicated.protocol import shard_table

logger = logger_of(__name__)

CANCEL_ROUNDS: Final = 16
"""How often the hooks of cancelled actors are cancelled in turn, each time after half of the time left."""

CANCEL_SECONDS_MIN: Final = 0.001


class LeasedShards:
    """The shards that one host runs for as long as it holds one lease."""

    def __init__(
        self, node: Node, client: TableClient, copy: TableCopy, hosted: HostedType, lease: Lease
    ) -> None:
        self.shards: dict[int, Shard] = {}
        """The latest shard of each number that was opened under this lease, including closed ones."""
        self._node = node
        self._node_id = str(node.known_as)
        self._client = client
        self._copy = copy
        self._hosted = hosted
        self._lease = lease
        self._is_leaving = False
        self._is_aborted = False
        self._changed = asyncio.Event()
        self._emptied: list[tuple[int, int]] = []
        """The number and token of each shard that has been emptied, but not yet reported."""
        self._tasks: OrderedSet[asyncio.Task[None]] = OrderedSet()

    def open_shard(self, number: int, token: int) -> Shard | None:
        """Return a shard if it accepts calls under this token."""
        shard = self.shards.get(number)
        if shard is not None and shard.token == token and shard.is_open and self._check_lease():
            return shard
        return None

    def _check_lease(self) -> bool:
        """Return whether the lease is held, and call `abort` if it is not.

        After a pause, a late renewal can revive a lease. A shard that has refused a call must stay closed.
        """
        if self._lease.is_held:
            return True
        self.abort()
        return False

    def on_table_changed(self) -> None:
        self._changed.set()

    def leave(self) -> None:
        """Begin to hand over every shard. `serve` returns when that is done."""
        self._is_leaving = True
        self._changed.set()
        announcement = shard_table.encode_leave(self._node_id, self._lease.token)
        # Unlike the other reports, this one is never cancelled: it marks the shutdown as graceful (SHARD-3).
        self._node.create_task(self._client.update(self._hosted.name, announcement), eager=True)

    def abort(self) -> None:
        """Refuse all further calls, and make `serve` return without waiting for the actors."""
        self._is_aborted = True
        self._changed.set()
        for shard in self.shards.values():
            shard.refuse_calls()

    async def serve(self) -> None:
        """Follow the table until the host has left or `abort` is called. `stop_actors` must follow."""
        while not self._is_aborted:
            self._changed.clear()
            self._open_assigned()
            self._close_excess()
            if self._is_leaving and all(shard.emptied.is_set() for shard in self.shards.values()):
                return
            await self._changed.wait()

    def _open_assigned(self) -> None:
        table = self._copy.table
        if table is None:
            return
        known = {number: shard.token for number, shard in self.shards.items()}
        for number in newly_assigned(table, self._node_id, self._lease.token, known):
            token = table.tokens[number]
            self.shards[number] = Shard(self._node, self._hosted, token, self._lease, self._check_lease)

    def _close_excess(self) -> None:
        quota = shard_table.SHARDS
        if self._is_leaving:
            quota = 0
        elif self._copy.table is not None:
            quota = self._copy.table.quotas().get(self._node_id, quota)
        open_shards = {number: shard.actor_count for number, shard in self.shards.items() if shard.is_open}
        stopping = sum(shard.actor_count for shard in self.shards.values() if not shard.is_open)
        for number in shards_to_close(open_shards, quota, stopping):
            shard = self.shards[number]
            shard.close()
            self._start_task(self._release_when_stopped(number, shard))

    async def _release_when_stopped(self, number: int, shard: Shard) -> None:
        """Wait until the actors of a closed shard have stopped, then report the shard as free."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._hosted.stop_timeout):
                await shard.emptied.wait()
        shard.cancel()
        await shard.emptied.wait()
        self._changed.set()
        self._emptied.append((number, shard.token))
        await asyncio.sleep(0)  # so that shards that were emptied together share one log entry
        emptied = self._emptied
        self._emptied = []
        if emptied:
            await self._client.update(self._hosted.name, shard_table.encode_release(emptied))

    def _start_task(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._node.create_task(work, eager=True)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def stop_actors(self) -> None:
        """Cancel the remaining actors, and wait for them for no longer than the lease is certain to last."""
        self.abort()
        for task in list(self._tasks):
            task.cancel()  # the end of the lease frees every shard
        loop = self._node.loop
        deadline = loop.time() + self._lease.seconds_left
        for shard in self._occupied():
            has_actors = shard.actor_count > 0
            shard.cancel()
            if has_actors:
                await asyncio.sleep(0)  # so that Raft keeps running on a host with many actors
        for _ in range(CANCEL_ROUNDS):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max((deadline - loop.time()) / 2, CANCEL_SECONDS_MIN)):
                    for shard in self._occupied():
                        await shard.emptied.wait()
                return
            for shard in self._occupied():
                shard.cancel_hooks()
                await asyncio.sleep(0)
        remaining = sum(shard.actor_count for shard in self._occupied())
        if remaining:
            logger.error(
                "%d %r actors on node %s ignore their cancellation, and may overlap with their successors",
                remaining,
                self._hosted.name,
                self._node_id,
            )

    def _occupied(self) -> list[Shard]:
        return [shard for shard in self.shards.values() if not shard.emptied.is_set()]
