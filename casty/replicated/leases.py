"""`Lease`, and `LeaseClient`, which gets the leases of this node, renews them and gives them back.

The log has the table of all leases (`casty.replicated.lease_table`). A member waits for a lease by watching
its own copy of the table, and a light client asks the leader to do that.
`casty.replicated.lease_times` says why two nodes never hold one lease.

What must never happen: a lease is given back while its user may still act. So this is done only after the block
has ended that uses it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Final

from casty.base import platform
from casty.base.arguments import SECONDS_MAX
from casty.base.containers import OrderedSet
from casty.base.futures import fail
from casty.base.logs import logger_of
from casty.errors import CastyError, LeaseLostError
from casty.log.host import RaftHost
from casty.log.leader_route import Leader
from casty.log.log_service import ACTOR, error_of
from casty.network.endpoint import Endpoint
from casty.network.node import Node
from casty.raft.events import Role
from casty.raft.types import ClusterId, NodeId
from casty.replicated.lease_table import LEASES, Grant
from casty.replicated.lease_times import LeaseDeadlines, free_at
from casty.replicated.log_client import LogClient

logger = logger_of(__name__)

CHECK_SECONDS: Final = 1.0
"""How often a holder looks at the clock: its timers stand still while the computer is suspended."""

JOIN_SECONDS: Final = 0.05
"""A node without the log waits so long before it checks again whether it is a member."""

WATCH_SECONDS: Final = 10.0
"""How long one request waits for a lease. So that of a client that has gone does not stay."""

RETRY: Final = 0.05
"""Until the next attempt after an error, in parts of the duration."""

FORGET_SECONDS: Final = 60.0
"""After a node could take a lease, until the leader frees it: nothing waits for it."""

DRAIN_SECONDS: Final = 1.0
"""How long a node that ends waits until it has given its leases back."""


class Lease:
    """A lease that this node holds: `async with system.lease("reports") as lease:`."""

    __slots__ = ("_deadlines", "_now", "name", "token")

    name: str
    """The name that `lease` got."""
    token: int
    """Higher than the token of every holder before. So a store that refuses lower tokens than the highest
    that it has seen is safe from a holder that was stopped for a while and has not noticed yet."""

    def __init__(self, name: str, token: int, deadlines: LeaseDeadlines, now: Callable[[], float]) -> None:
        """Not for users."""
        self.name = name
        self.token = token
        self._deadlines = deadlines
        self._now = now

    @property
    def is_held(self) -> bool:
        """Whether it is certain that no other node has this lease now. Any thread may read it."""
        return self._now() < self._deadlines.ends_at

    @property
    def seconds_left(self) -> float:
        """How long it stays certain if the lease is not renewed; 0 if it has ended."""
        return max(0.0, self._deadlines.ends_at - self._now())

    def __repr__(self) -> str:
        return f"<Lease {self.name!r}, token {self.token}>"


class _Renewer:
    """Renews one lease. If that fails for too long, cancels the block that uses it before the lease ends."""

    def __init__(
        self, client: LeaseClient, lease: Lease, deadlines: LeaseDeadlines, scope: asyncio.Timeout
    ) -> None:
        self._client = client
        self._lease = lease
        self.deadlines = deadlines
        self._scope = scope
        self.reason = "there is no answer yet"
        """Why the lease could not be renewed, or was lost."""
        self._timer: asyncio.TimerHandle | None = None
        self._task = client.endpoint.create_task(self._renew())
        self._check()

    def _check(self) -> None:
        left = self.deadlines.stops_at - self._client.now()
        if left <= 0:
            self.lose(f"it was not renewed in time: {self.reason}")
        else:
            self._timer = self._client.endpoint.loop.call_later(min(left, CHECK_SECONDS), self._check)

    async def _renew(self) -> None:
        name, token, deadlines = self._lease.name, self._lease.token, self.deadlines
        while True:
            await asyncio.sleep(deadlines.renews_at - self._client.now())
            asked_at = self._client.now()
            try:
                is_renewed = await self._client.renew(name, token, deadlines.duration)
            except CastyError as error:
                self.reason = str(error)
                await asyncio.sleep(RETRY * deadlines.duration)
                continue
            if not is_renewed:
                deadlines.end()
                self.lose("another node has taken it")
                return
            deadlines.renewed(asked_at)

    def lose(self, reason: str) -> None:
        """Cancels the block, unless that has been done."""
        self.end()
        if self._scope.when() is None:
            self.reason = reason
            self._scope.reschedule(self._client.endpoint.loop.time())

    def end(self) -> None:
        """Renews the lease no more."""
        self._task.cancel()
        if self._timer is not None:
            self._timer.cancel()


class LeaseClient:
    """The leases that one node or light client holds and waits for."""

    def __init__(self, endpoint: Endpoint, leader: Leader, log: LogClient) -> None:
        self.endpoint = endpoint
        self.now = platform.current().uptime
        self._leader = leader
        self._log = log
        self.renew = log.renew
        self._renewers: OrderedSet[_Renewer] = OrderedSet()
        self._in_use: dict[tuple[str, int], asyncio.Task[None] | None] = {}
        """The names and tokens that were granted and not given back yet, each with the task that does so."""
        self._home: ClusterId | None = None
        """The cluster that has granted them."""
        self._unused = asyncio.Event()
        self._unused.set()
        self._ended: CastyError | None = None
        leader.observers.append(self._end_if_replaced)

    async def execute(self, what: str, name: str, *values: object, seconds: float = SECONDS_MAX) -> int:
        """Executes a command of the table. Returns 0 if it has changed nothing."""
        index: int = await self._log.execute([what, name, *values], LEASES, seconds)
        return index

    # --------------------------------------------------------------------------------------------- getting one

    @contextlib.asynccontextmanager
    async def hold(self, name: str, duration: float, timeout: float | None) -> AsyncGenerator[Lease]:
        """See `LogReplicationMixin.lease`."""
        await self.require_log("lease()")
        holder: str | None = None
        try:
            async with asyncio.timeout(timeout):
                while True:
                    revision, holder = await self.watch(name, holder)
                    if revision is not None and (taken := await self._acquire(name, revision, duration)):
                        break
        except CastyError:
            raise  # some of them are also a TimeoutError
        except TimeoutError:
            why = f"node {holder} has it" if holder is not None else "no leader has granted it"
            raise TimeoutError(f"this node did not get the lease {name!r} in {timeout:g} s: {why}") from None
        token, deadlines = taken
        if self._ended is not None:
            self._give_back(name, token, duration)
            raise self._ended
        lease = Lease(name, token, deadlines, self.now)
        scope, renewer = asyncio.timeout(None), None
        try:
            async with scope:
                renewer = _Renewer(self, lease, deadlines, scope)
                self._renewers.add(renewer)
                yield lease
        except TimeoutError as error:
            if renewer is None or not (scope.expired() and isinstance(error.__cause__, asyncio.CancelledError)):
                raise
            raise LeaseLostError(f"the lease {name!r} was lost: {renewer.reason}") from None
        finally:
            if renewer is not None:
                renewer.end()
                self._renewers.discard(renewer)
            deadlines.end()
            self._give_back(name, token, duration)

    async def require_log(self, call: str) -> None:
        """Raises if there can be no leases here."""
        await self.endpoint.require_running(call)

    async def watch(self, name: str, holder: str | None) -> tuple[int | None, str | None]:
        """Waits until the lease may be taken, or has another holder than this one. May return earlier.

        Returns the revision that a `take` names, or None if it must wait; and the holder (spec LEASE-5).
        """
        request = {"op": "watch", "name": name, "holder": holder}
        match answer := await self._leader.retry(partial(self._leader.ask, ACTOR, request), None):
            case {"revision": int() | None as revision, "holder": str() | None as holder}:
                return revision, holder
            case _:
                raise error_of(answer)

    async def _acquire(self, name: str, revision: int, duration: float) -> tuple[int, LeaseDeadlines] | None:
        """Takes the lease, unless it has changed since that revision."""
        if self._ended is not None:  # there may be no time to give it back
            raise self._ended
        asked_at = self.now()
        token = await self._take(name, revision, duration)
        if token:
            deadlines = LeaseDeadlines(duration, asked_at)
            if self.now() >= asked_at + duration / 2:
                await self._renew_late_grant(name, token, deadlines)
            if self.now() < deadlines.stops_at and (name, token) in self._in_use:
                return token, deadlines
            self._give_back(name, token, duration)
        return None

    async def _renew_late_grant(self, name: str, token: int, deadlines: LeaseDeadlines) -> None:
        """Renews a lease whose grant has waited long for the commands before it."""
        asked_at = self.now()
        try:
            if await self.renew(name, token, deadlines.duration):
                deadlines.renewed(asked_at)
            else:
                deadlines.end()
        except CastyError as error:
            logger.debug("lease %r was not renewed: %s", name, error)
        except asyncio.CancelledError:
            self._give_back(name, token, deadlines.duration)
            raise

    async def _take(self, name: str, revision: int, duration: float) -> int:
        """Returns the token, or 0. If the caller is cancelled, the lease is given back when it is granted."""
        granted: asyncio.Future[int] = self.endpoint.loop.create_future()
        self.endpoint.create_task(self._ask_for(granted, name, revision, duration))
        try:
            return await granted
        except asyncio.CancelledError:
            if not granted.cancelled() and granted.exception() is None:
                self._give_back(name, granted.result(), duration)
            raise

    async def _ask_for(self, granted: asyncio.Future[int], name: str, revision: int, duration: float) -> None:
        me, millis, home = self.endpoint.identity, int(duration * 1000), self._leader.home
        try:
            token = await self.execute("take", name, revision, me.node_id, me.store_id, me.boot_id, millis)
        except CastyError as error:
            fail(granted, error)
            return
        if token and home in (None, self._leader.home):  # else it is not known which cluster has granted it
            self._in_use[name, token], self._home = None, home
            self._unused.clear()
        if granted.done():
            self._give_back(name, token, duration)
        else:
            granted.set_result(token)

    def _give_back(self, name: str, token: int, duration: float) -> None:
        """Lets another node take the lease at once."""
        if (name, token) in self._in_use and not self.endpoint.loop.is_closed():
            task = self.endpoint.create_task(self._release(name, token, duration), eager=True)
            if not task.done():
                self._in_use[name, token] = task

    async def _release(self, name: str, token: int, duration: float) -> None:
        try:
            await self.execute("release", name, token, seconds=free_at(duration, 0))
        except CastyError as error:
            logger.info("lease %r was not given back; it ends by itself: %s", name, error)
        finally:
            self._in_use.pop((name, token), None)
            if not self._in_use:
                self._unused.set()

    # -------------------------------------------------------------------------------------------------- the end

    def _end_if_replaced(self, leader: NodeId) -> None:
        """Another cluster may give the same token to another holder. So it gets no renewal and no release."""
        if self._home in (None, self._leader.home):
            return
        in_use, self._in_use, self._home = self._in_use, {}, None
        for task in filter(None, in_use.values()):
            task.cancel()
        self._unused.set()
        self.disown()
        for renewer in self._renewers:
            renewer.lose("another cluster has replaced the one that granted it")

    def end(self, error: CastyError) -> None:
        """Ends all leases of this node, and the calls that wait for one."""
        self._ended = self._ended or error
        for renewer in list(self._renewers):
            renewer.lose(str(error))

    async def drain(self) -> None:
        """Waits until this node has given its leases back, but not for long. After that it has none."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_SECONDS):
                await self._unused.wait()
        self.disown()  # this node may start again, and take the lease at once

    def disown(self) -> None:
        """Lets `is_held` be false for all leases."""
        for renewer in self._renewers:
            renewer.deadlines.end()


class NodeLeases(LeaseClient):
    """The leases of a node. It watches its own copy of the table, also for light clients."""

    def __init__(self, node: Node, host: RaftHost, leader: Leader, log: LogClient) -> None:
        super().__init__(node, leader, log)
        self._host = host
        self.table = host.applier.machines.leases
        self.table.on_change = self._note_change
        self.table.on_restored = self._wake_waiters
        self._applied_at: dict[str, float] = {}
        """When this node has applied the last renewal of each lease, or restored a snapshot with it. The oldest
        is first."""
        self._changes: dict[str, asyncio.Future[None]] = {}
        """The next change of each lease that calls wait for."""
        self._forgetting: asyncio.Task[None] | None = None
        node.on_tick(self._free_abandoned)
        node.on_tick(self._end_if_removed)

    def _note_change(self, name: str) -> None:
        self._applied_at.pop(name, None)
        if name in self.table.grants:
            self._applied_at[name] = self.now()
        change = self._changes.pop(name, None)
        if change is not None:
            change.set_result(None)

    def next_change(self, name: str) -> asyncio.Future[None]:
        """A future that is done when the lease changes in this node's table, or when this node ends. It is
        shared."""
        if name not in self._changes:
            self._changes[name] = self.endpoint.loop.create_future()
        return self._changes[name]

    async def require_log(self, call: str) -> None:
        """Raises RuntimeError on a node that does not get the log, and what `Node.require_running` raises."""
        await self.endpoint.require_running(call)
        if self._host.raft is None:
            msg = (
                f"{call} needs a node that has the log. Start this one without member=False; with "
                "join_only=True and change_members(learners=[...]) it gets the log, but does not vote"
            )
            raise RuntimeError(msg)

    async def watch(self, name: str, holder: str | None) -> tuple[int | None, str | None]:
        end = self.now() + WATCH_SECONDS
        while self._ended is None:
            grant, now = self.table.grants.get(name), self.now()
            if not self._host.peers.gets_log:
                await asyncio.sleep(JOIN_SECONDS)
                return None, holder
            if grant is None:
                return 0, None
            free = free_at(grant.millis / 1000, self._applied_at[name])
            if free <= now or self._is_of_earlier_boot(grant):
                return grant.revision, grant.holder
            if grant.holder != holder or end <= now:
                return None, grant.holder
            await asyncio.wait([self.next_change(name)], timeout=min(free, end) - now)
        raise self._ended

    async def _acquire(self, name: str, revision: int, duration: float) -> tuple[int, LeaseDeadlines] | None:
        change = self.next_change(name)
        if (taken := await super()._acquire(name, revision, duration)) is None:
            await asyncio.wait([change])  # this table may be older than the answer
        return taken

    def _is_of_earlier_boot(self, grant: Grant) -> bool:
        """Whether the holder was an earlier process of this node. It has ended, because it had locked the data
        directory that this one uses."""
        me = self.endpoint.identity
        return grant.store == me.store_id and grant.boot != me.boot_id

    # --------------------------------------------------------------------------------------- abandoned leases

    def _free_abandoned(self) -> None:
        """If this node leads, frees the lease that was not renewed for the longest time, if nothing wants
        it."""
        is_leader = self._host.raft is not None and self._host.raft.role is Role.LEADER
        if not is_leader or not self._applied_at or not (self._forgetting is None or self._forgetting.done()):
            return
        name, applied_at = next(iter(self._applied_at.items()))
        if self.now() > free_at(self.table.grants[name].millis / 1000, applied_at) + FORGET_SECONDS:
            self._forgetting = self.endpoint.create_task(self._forget(name))

    async def _forget(self, name: str) -> None:
        with contextlib.suppress(CastyError, TimeoutError):
            async with self.hold(name, FORGET_SECONDS, FORGET_SECONDS):
                pass

    # -------------------------------------------------------------------------------------------------- the end

    def end(self, error: CastyError) -> None:
        super().end(error)
        self._wake_waiters()

    def _end_if_removed(self) -> None:
        """A node that no longer gets the log gives its leases back, because it would work on an old state."""
        if not self._host.peers.gets_log:
            for renewer in list(self._renewers):
                renewer.lose("this node is no longer a member")

    def _wake_waiters(self) -> None:
        changes, self._changes = self._changes, {}
        for change in changes.values():
            change.set_result(None)
