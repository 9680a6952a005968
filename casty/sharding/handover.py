"""Passes the sends that a stopping host has confirmed, but not begun, to their shard's next owner (SHARD-9).

The old owner releases a shard as usual, but keeps these *leftovers* and its lease. The next owner asks every
leaving host to hand over the shard's leftovers, and accepts no other caller until each has answered. The
leftovers thus reach the new instances ahead of all the calls that the old owner has refused.

The old owner is about to exit, so a handover cannot wait for room in a mailbox. Until it is over, the hosts
read each other's connections whatever their excess (`casty.network.excess`).
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from casty.dead_letters import DeadLetter
from casty.errors import CastyError, NodeUnreachableError
from casty.network.roles import MEMBER
from casty.raft.types import NodeId
from casty.remote.messaging import RemoteMessaging
from casty.replicated.protocol.shard_table import shard_of
from casty.sharding.calls import Call, Operation, message_name
from casty.sharding.tables import TableCopy

BATCH_SIZE: Final = 1000
"""The number of leftovers of one shard that are in flight at a time. Each needs a task."""


class Leftover(NamedTuple):
    """A confirmed send that no handler has begun."""

    address: str
    message: object
    headers: Mapping[Any, object] | None
    """The sender's propagated context variables, if the system propagates any."""


class Handover:
    """Keeps a host's leftovers of one actor type during one lease, and exchanges them with the other hosts."""

    def __init__(self, remote: RemoteMessaging, copy: TableCopy, on_lost: Callable[[], None]) -> None:
        """`copy` lists the type's hosts. `on_lost` is called for each leftover that becomes a dead letter."""
        self._remote = remote
        self._node = remote.node
        self._copy = copy
        self._on_lost = on_lost
        self._leftovers: dict[int, deque[Leftover]] = {}
        self.transfer_count = 0
        """The number of shards whose leftovers are on their way."""
        self._is_closed = False
        self._lifted_limits = contextlib.ExitStack()
        """Keeps this node reading the other hosts for as long as it has leftovers for them."""

    @property
    def has_leftovers(self) -> bool:
        """Whether there are leftovers that no host has asked for yet."""
        return bool(self._leftovers)

    @property
    def _is_idle(self) -> bool:
        return not self._leftovers and not self.transfer_count

    def keep(self, key: str, leftover: Leftover) -> bool:
        """Keep a send for the next owner of the actor `key` and return True, or report it and return False."""
        if self._is_closed:
            self._report_lost([leftover])
            return False
        if self._is_idle and self._copy.table is not None:
            for host in self._copy.table.hosts:
                self._lifted_limits.enter_context(self._remote.mesh.excess.lifted_limit(host))
        self._leftovers.setdefault(shard_of(key), deque()).append(leftover)
        return True

    def close(self) -> None:
        """Turn the leftovers that nobody has asked for, and all later ones, into dead letters."""
        self._is_closed = True
        self._lifted_limits.close()
        while self._leftovers:
            self._report_lost(self._leftovers.pop(next(iter(self._leftovers))))

    async def request(self, hosts: Iterable[str], shard: int, token: int) -> None:
        """Have each of the leaving `hosts` send its leftovers of a shard that this node now owns.

        This needs no timeout, because a leaving host closes its connections at its shutdown deadline.
        """
        for host in hosts:
            # That host reports what it could not hand over.
            with contextlib.suppress(CastyError), self._remote.mesh.excess.lifted_limit(host):
                await self._call(host, f"{self._copy.name}/{shard}", "hand over", token, shard)

    async def transfer(self, shard: int, owner: str, token: int) -> None:
        """Send a shard's leftovers to its new `owner`, in order, and wait until that has confirmed them."""
        leftovers = self._leftovers.pop(shard, deque[Leftover]())
        tracing = self._node.registry.tracing
        tasks: list[asyncio.Task[bool]] = []

        def start(leftover: Leftover) -> None:
            tasks.append(self._node.create_task(self._send(leftover, owner, token), eager=True))

        self.transfer_count += 1
        try:
            while leftovers:
                tasks.clear()
                for _ in range(min(BATCH_SIZE, len(leftovers))):
                    leftover = leftovers.popleft()
                    if tracing is None:
                        start(leftover)
                    else:
                        tracing.run_with(leftover.headers or {}, partial(start, leftover))
                # After a lost connection, the owner accepts newer messages, which the rest must not follow.
                if not all(await asyncio.gather(*tasks)):
                    break
        finally:
            self.transfer_count -= 1
            if self._is_idle:
                self._lifted_limits.close()
            self._report_lost(leftovers)

    async def _send(self, leftover: Leftover, owner: str, token: int) -> bool:
        """Send one leftover, or report it as a dead letter. Return False if the connection was lost."""
        try:
            await self._call(owner, leftover.address, "send", token, leftover.message)
        except CastyError as error:
            self._report_lost([leftover], str(error), may_be_handled=error.effect != "no")
            return not isinstance(error, NodeUnreachableError)
        except asyncio.CancelledError:
            self._report_lost([leftover], f"node {owner} did not confirm it in time", may_be_handled=True)
            raise
        return True

    async def _call(self, host: str, address: str, operation: Operation, token: int, message: object) -> None:
        call = list(Call(operation, token, message))
        name = message_name(operation, message)
        await self._remote.ask_remote(NodeId(host), MEMBER, address, call, None, name)

    def _report_lost(
        self, leftovers: Iterable[Leftover], why: str = "no host took it over", *, may_be_handled: bool = False
    ) -> None:
        for address, message, _ in leftovers:
            reason = f"the host of actor {address} stopped before it could handle the message: {why}"
            self._on_lost()
            letter = DeadLetter(message, address, self._node.known_as, reason, may_be_handled)
            self._node.registry.dead_letters.add(letter)
