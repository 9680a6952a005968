"""`Lease`, and `LeaseClient`, which gets the leases of this node, renews them and gives them back.

A lease is a built-in replicated actor (`casty.replicated.leases.actor`). A taker observes it until it is free.
`casty.replicated.leases.timing` says why two nodes never hold one lease.

What must never happen: a lease is given back while its user may still act. So this is done only after the block
has ended that uses it.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from collections.abc import AsyncGenerator, Callable
from typing import Any, Final

from casty.base import platform
from casty.base.arguments import SECONDS_MAX
from casty.base.containers import OrderedSet
from casty.base.futures import fail
from casty.base.logs import logger_of
from casty.errors import CastyError, LeaseLostError
from casty.network.endpoint import Endpoint
from casty.raft.types import ClusterId, NodeId
from casty.replicated.client.refs import ActorClient
from casty.replicated.client.transport import OutgoingRequest
from casty.replicated.leases.timing import LeaseDeadlines, free_at
from casty.replicated.protocol import lease_messages
from casty.replicated.protocol.lease_messages import LOOK, PREFIX, Holder
from casty.replicated.protocol.requests import RENEW

logger = logger_of(__name__)

CHECK_SECONDS: Final = 1.0
"""How often a holder looks at the clock: its timers stand still while the computer is suspended."""

JOIN_SECONDS: Final = 0.05
"""A member without the log waits so long before it checks again."""

RETRY: Final = 0.05
"""Until the next attempt after an error, in parts of the duration."""

DRAIN_SECONDS: Final = 1.0
"""How long a node that ends waits until it has given its leases back."""


class Lease:
    """A lease that this node holds: `async with system.lease("reports") as lease:`."""

    __slots__ = ("_deadlines", "_now", "_pid", "name", "token")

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
        self._pid = os.getpid()

    @property
    def is_held(self) -> bool:
        """Whether it is certain that no other node has this lease now. Any thread may read it."""
        return self.seconds_left > 0

    @property
    def seconds_left(self) -> float:
        """How long it stays certain if the lease is not renewed; 0 if it has ended, or in a forked child."""
        return max(0.0, self._deadlines.ends_at - self._now()) if self._pid == os.getpid() else 0.0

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
                self.lose("the leader has freed it")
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

    def __init__(
        self, endpoint: Endpoint, actors: ActorClient, is_left_out: Callable[[], bool] = lambda: False
    ) -> None:
        """`is_left_out` tells whether this is a member that does not get the log. It would work on an old
        state, so it holds no lease."""
        self.endpoint = endpoint
        self.now = platform.current().uptime
        self._actors = actors
        self._leader = actors.route.leader
        self._is_left_out = is_left_out
        self._renewers: OrderedSet[_Renewer] = OrderedSet()
        self._in_use: dict[tuple[str, int], asyncio.Task[None] | None] = {}
        """The names and tokens that were granted and not given back yet, each with the task that does so."""
        self._cluster_id: ClusterId | None = None
        """The cluster that has granted them."""
        self._unused = asyncio.Event()
        self._unused.set()
        self._ended: CastyError | None = None
        self._leader.on_leader(self._end_if_replaced)
        endpoint.on_tick(self._end_if_left_out)

    async def _ask(self, name: str, message: bytes, seconds: float) -> Any:
        response = await self._actors.session.call(PREFIX + name, message, None, seconds)
        return self._actors.reply_in(response, PREFIX + name, [])

    async def renew(self, name: str, token: int, seconds: float) -> bool:
        """Renews a lease, apart from the other calls. Returns False if it is no longer held with this token.

        Raises NotExecutedError if no leader has answered within `seconds`.
        """
        request = OutgoingRequest(RENEW, (PREFIX + name, token), 4 * len(PREFIX + name))
        response = await self._actors.route.repeat(request, seconds, self.endpoint.loop.time() + seconds)
        return bool(self._actors.reply_in(response, PREFIX + name, []))

    # --------------------------------------------------------------------------------------------- getting one

    @contextlib.asynccontextmanager
    async def hold(self, name: str, duration: float, timeout: float | None) -> AsyncGenerator[Lease]:
        """See `ReplicatedActorsMixin.lease`."""
        await self.endpoint.require_running("lease()")
        holders: list[str] = []
        try:
            async with asyncio.timeout(timeout):
                taken = None
                while taken is None:
                    taken = await self._acquire(name, await self._wait_until_free(name, holders), duration)
        except CastyError:
            raise  # some of them are also a TimeoutError
        except TimeoutError:
            why = f"node {holders[-1]} has it" if holders else "no leader has granted it"
            raise TimeoutError(f"this node did not get the lease {name!r} in {timeout:g} s: {why}") from None
        token, deadlines = taken
        if self._ended is not None:
            self._start_release(name, token, duration)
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
            self._start_release(name, token, duration)

    async def _wait_until_free(self, name: str, holders: list[str]) -> int:
        """Returns 0, or the token of an earlier boot of this node. Meanwhile `holders` has the present
        holder."""
        me = self.endpoint.identity
        version: bytes | None = None
        while True:
            version, response = await self._actors.next_response(PREFIX + name, LOOK, None, version)
            found = self._actors.reply_in(response, PREFIX + name, [])
            holder = None if found is None else Holder(*found)
            holders[:] = [] if holder is None else [holder.node_id]
            if holder is None or (holder.store_id == me.store_id and holder.boot_id != me.boot_id):
                break
        while self._is_left_out() and self._ended is None:
            await asyncio.sleep(JOIN_SECONDS)
        return 0 if holder is None else holder.token

    async def _acquire(self, name: str, seen: int, duration: float) -> tuple[int, LeaseDeadlines] | None:
        """Takes the lease, unless another node was faster."""
        if self._ended is not None:  # there may be no time to give it back
            raise self._ended
        asked_at = self.now()
        token = await self._take(name, seen, duration)
        if token:
            deadlines = LeaseDeadlines(duration, asked_at)
            if self.now() >= asked_at + duration / 2:
                await self._renew_late_grant(name, token, deadlines)
            if self.now() < deadlines.stops_at and (name, token) in self._in_use:
                return token, deadlines
            self._start_release(name, token, duration)
        elif seen:  # the earlier boot had another certificate, so its lease must run out
            await asyncio.sleep(RETRY * duration)
        return None

    async def _renew_late_grant(self, name: str, token: int, deadlines: LeaseDeadlines) -> None:
        """Renews a lease whose grant has waited long for the messages before it."""
        asked_at = self.now()
        try:
            if await self.renew(name, token, deadlines.duration):
                deadlines.renewed(asked_at)
            else:
                deadlines.end()
        except CastyError as error:
            logger.debug("lease %r was not renewed: %s", name, error)
        except asyncio.CancelledError:
            self._start_release(name, token, deadlines.duration)
            raise

    async def _take(self, name: str, seen: int, duration: float) -> int:
        """Returns the token, or 0. If the caller is cancelled, the lease is given back when it is granted."""
        granted: asyncio.Future[int] = self.endpoint.loop.create_future()
        self.endpoint.create_task(self._ask_for(granted, name, seen, duration))
        try:
            return await granted
        except asyncio.CancelledError:
            if not granted.cancelled() and granted.exception() is None:
                self._start_release(name, granted.result(), duration)
            raise

    async def _ask_for(self, granted: asyncio.Future[int], name: str, seen: int, duration: float) -> None:
        me, home = self.endpoint.identity, self._leader.bound_cluster_id
        message = lease_messages.take(seen, me.node_id, me.store_id, me.boot_id, math.ceil(duration * 1000))
        try:
            token = await self._ask(name, message, SECONDS_MAX)
        except CastyError as error:
            fail(granted, error)
            return
        if token and home in (
            None,
            self._leader.bound_cluster_id,
        ):  # else it is not known which cluster has granted it
            self._in_use[name, token] = None
            self._cluster_id = home
            self._unused.clear()
        if granted.done():
            self._start_release(name, token, duration)
        else:
            granted.set_result(token)

    def _start_release(self, name: str, token: int, duration: float) -> None:
        """Lets another node take the lease at once."""
        if (name, token) in self._in_use and not self.endpoint.loop.is_closed():
            task = self.endpoint.create_task(self._release(name, token, duration), eager=True)
            if not task.done():
                self._in_use[name, token] = task

    async def wait_for_release(self, lease: Lease) -> None:
        """Waits until a lease whose block has ended is given back, but not for long."""
        if (task := self._in_use.get((lease.name, lease.token))) is not None:
            await asyncio.wait([task], timeout=DRAIN_SECONDS)

    async def _release(self, name: str, token: int, duration: float) -> None:
        try:
            await self._ask(name, lease_messages.release(token), free_at(duration, 0))
        except CastyError as error:
            logger.info("lease %r was not given back; it ends by itself: %s", name, error)
        finally:
            self._in_use.pop((name, token), None)
            if not self._in_use:
                self._unused.set()

    # -------------------------------------------------------------------------------------------------- the end

    def _end_if_replaced(self, leader: NodeId) -> None:
        """Another cluster may give the same token to another holder. So it gets no renewal and no release."""
        if self._cluster_id in (None, self._leader.bound_cluster_id):
            return
        in_use, self._in_use = self._in_use, {}
        self._cluster_id = None
        for task in filter(None, in_use.values()):
            task.cancel()
        self._unused.set()
        self._disown()
        for renewer in self._renewers:
            renewer.lose("another cluster has replaced the one that granted it")

    def _end_if_left_out(self) -> None:
        for renewer in list(self._renewers) if self._is_left_out() else ():
            renewer.lose("this node is no longer a member")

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
        self._disown()  # this node may start again, and take the lease at once

    def _disown(self) -> None:
        """Lets `is_held` be false for all leases."""
        for renewer in self._renewers:
            renewer.deadlines.end()
