"""`Singletons`: actors of which the whole cluster runs one at a time, on a node that holds the lease for it.

Every node that may run the actor waits for the lease. The one that gets it spawns the actor, and stops it
before the lease ends. When the actor has ended for another reason, the node gives the lease back, so that the
next node spawns one at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any, Final

from casty.actor import Actor, ActorRef, Supervision, Terminated
from casty.base.exceptions import text_of
from casty.base.logs import logger_of
from casty.dead_letters import DeadLetter
from casty.errors import (
    ActorNotFoundError,
    ActorStartError,
    ActorStoppedError,
    CastyError,
    LeaseLostError,
    NameTakenError,
    StorageError,
    SystemStoppedError,
)
from casty.network.node import Node
from casty.raft.types import NodeId
from casty.remote.messaging import RemoteMessaging
from casty.replicated.leases.client import Lease, LeaseClient
from casty.replicated.leases.expiry import LeaseExpiry
from casty.runtime.cell import Cell

logger = logger_of(__name__)

CANCELS: Final = 32
"""How often an actor is cancelled that does not stop: each time after a quarter of the rest of its lease.

One is needed for each generation of its descendants, because a parent's `on_stop` begins after theirs."""

CANCEL_SECONDS_MIN: Final = 0.001

LATE_SECONDS: Final = 0.1
"""After the end of the lease, until the log says that the actor still runs."""

PAUSE_SECONDS: Final = 0.1
"""Until an ask looks again for an actor that does not run yet."""

LEASE_PREFIX = "$singleton/"


class SingletonRef[M](ActorRef[M]):
    """A ref that follows the actor from node to node. It works on nodes that have the log."""

    __slots__ = ("_singletons",)

    def __init__(self, singletons: Singletons, name: str) -> None:
        self._singletons = singletons
        self.address = name

    @property
    def node_id(self) -> str | None:
        """The node that runs the actor, as far as this node knows; this node if there is none."""
        return self._singletons.node_of(self.address)

    @property
    def _home(self) -> object:
        return self._singletons

    @property
    def _incarnation(self) -> object:
        return self._singletons.token_of(self.address)

    async def send(self, msg: M) -> None:
        await self._singletons.send(self.address, msg)

    async def _ask(self, msg: M, timeout: float | None) -> Any:
        return await self._singletons.ask(self.address, msg, timeout)

    async def terminated(self) -> Terminated:
        """Waits until the actor has ended on the node that runs it now."""
        target = self._singletons.target(self.address)
        if target is None:
            await asyncio.sleep(0)  # so that a loop of calls does not block the event loop
            return Terminated(self, "unknown", f"no node runs {self.address}")
        return replace(await target.terminated(), ref=self)


class Singletons:
    """The singletons that this node may run, and the way to those that others run."""

    def __init__(self, node: Node, remote: RemoteMessaging, leases: LeaseClient, held: LeaseExpiry) -> None:
        self._node = node
        self._remote = remote
        self._leases = leases
        self._held = held
        self._names: set[str] = set()
        self._early: list[Callable[[], Coroutine[Any, Any, None]]] | None = []
        """What runs the singletons that were added before the start; None after it."""

    def start(self) -> None:
        """Begins to wait for the leases of the singletons that were added before."""
        early, self._early = self._early or [], None
        for run in early:
            self._node.create_task(run())

    async def add(
        self,
        name: str,
        make: Callable[[Lease], Actor[Any]],
        duration: float,
        supervision: Supervision | None,
    ) -> ActorRef[Any]:
        """Lets this node run the actor when it gets the lease. Raises NameTakenError for a second call, or if
        another actor has the name."""
        if not self._node.options.member:
            raise RuntimeError(
                "singleton() needs a node that has the log. Start this one without member=False; with "
                "join_only=True and change_members(learners=[...]) it gets the log, but does not vote"
            )
        self._node.require_not_stopped("singleton()")
        if name in self._names:
            raise NameTakenError(f"singleton({name!r}, ...) was called on this node before")
        if self._node.registry.find(name) is not None:  # it would get messages for the singleton
            raise NameTakenError(f"singleton({name!r}, ...) needs the name of an actor that lives on this node")
        self._names.add(name)
        run = partial(self._run, name, make, duration, supervision)
        if self._early is None:
            self._node.create_task(run())
        else:
            self._early.append(run)
        return SingletonRef(self, name)

    # ------------------------------------------------------------------------------------------ the actor

    async def _run(
        self,
        name: str,
        make: Callable[[Lease], Actor[Any]],
        duration: float,
        supervision: Supervision | None,
    ) -> None:
        while not self._node.registry.is_closed:
            try:
                async with self._leases.hold(_lease_of(name), duration, None) as lease:
                    await self._serve(name, partial(make, lease), lease, supervision)
            except LeaseLostError as error:
                if not self._node.registry.is_closed:
                    text = "singleton %s was stopped on node %s: %s"
                    logger.warning(text, name, self._node.known_as, error, extra={"actor": name})
                continue
            except (StorageError, SystemStoppedError):
                return
            except CastyError as error:
                text = "node %s did not get singleton %s: %s"
                logger.warning(text, self._node.known_as, name, error, extra={"actor": name})
            await asyncio.sleep(duration)  # the actor has ended here, so another node goes first

    async def _serve(
        self, name: str, make: Callable[[], Actor[Any]], lease: Lease, supervision: Supervision | None
    ) -> None:
        """Runs the actor until it ends or the lease is lost, which may also happen while it starts."""
        try:
            cell = self._node.registry.admit(make, (), name, supervision, {}, None)
        except SystemStoppedError:
            raise
        except (CastyError, TypeError, ValueError) as error:
            self._log_failed_start(name, error)
            return
        self._node.create_task(self._start(cell, lease), eager=True)
        try:
            await cell.wait_stopped()
        except asyncio.CancelledError:
            await self._stop(cell, lease)
            raise

    async def _start(self, cell: Cell, lease: Lease) -> None:
        name = cell.ref.address
        try:
            await cell.start()
        except ActorStartError as error:
            self._log_failed_start(name, error)
        else:
            text = "node %s runs singleton %s (token %d)"
            logger.info(text, self._node.known_as, name, lease.token, extra={"actor": name})

    def _log_failed_start(self, name: str, error: Exception) -> None:
        text = "singleton %s did not start on node %s: %s"
        logger.error(text, name, self._node.known_as, text_of(error), extra={"actor": name})

    async def _stop(self, cell: Cell, lease: Lease) -> None:
        """Stops the actor before the lease ends. If it has ended, because this process was stopped, at once.

        Returns only when the actor has stopped, because the lease is given back then.
        """
        cell.kill()
        stopped = asyncio.ensure_future(cell.wait_stopped())
        for _ in range(CANCELS):
            await asyncio.wait([stopped], timeout=max(lease.seconds_left / 4, CANCEL_SECONDS_MIN))
            if stopped.done():
                return
            for relative in cell.subtree():
                if relative.task is not None:
                    relative.task.cancel()  # it cleans up in `receive` or in `on_stop`
        await asyncio.wait([stopped], timeout=lease.seconds_left + LATE_SECONDS)
        if not stopped.done():
            text = (
                "singleton %s cannot be stopped on node %s, and its lease has ended: another node may run one"
            )
            logger.error(text, cell.ref.address, self._node.known_as, extra={"actor": cell.ref.address})
        await stopped

    # ------------------------------------------------------------------------------------------------- messages

    def node_of(self, name: str) -> str | None:
        """The node that has the lease; this node if there is none."""
        grant = self._held.grants.get(_lease_of(name))
        return self._node.known_as if grant is None else grant.holder

    def token_of(self, name: str) -> int | None:
        """The token of the lease, which is another one for each actor; None if no node has the lease."""
        grant = self._held.grants.get(_lease_of(name))
        return None if grant is None else grant.token

    def target(self, name: str) -> ActorRef[Any] | None:
        """The ref of the actor on its present node; None if this node cannot reach one."""
        self._node.registry.check_loop()
        grant = self._held.grants.get(_lease_of(name))
        if grant is None:
            return None
        holder = NodeId(grant.holder)
        if holder != self._node.known_as:
            return self._remote.ref(holder, name) if self._remote.reaches(holder) else None
        cell = self._node.registry.find(name)
        return cell.ref if cell is not None and cell.is_open else None

    async def send(self, name: str, message: object) -> None:
        """Sends a message to the actor. If this node cannot reach one, the message is a dead letter."""
        target = self.target(name)
        if target is not None:
            await target.send(message)
        else:
            letter = DeadLetter(message, name, self._node.known_as, f"no node runs singleton {name}")
            self._node.registry.dead_letters.add(letter)

    async def ask(self, name: str, message: Any, timeout: float | None) -> Any:
        """Waits for the actor if none runs. Raises ActorNotFoundError if there is none in time, and the errors
        of `ActorRef.ask`."""
        if not self._node.is_started:
            await self._node.require_running("ask() of a singleton")
        loop = self._node.loop
        deadline = None if timeout is None else loop.time() + timeout
        while True:
            try:
                self._node.require_not_stopped("ask()")
            except StorageError as error:
                text = f"singleton {name} cannot be found any more: {error}"
                raise ActorStoppedError(text).with_effect("no") from None
            left = None if deadline is None else max(0.0, deadline - loop.time())
            change, target = self._held.next_change(_lease_of(name)), self.target(name)
            if target is not None:
                try:
                    return await target.ask(message, timeout=left)
                except ActorNotFoundError:
                    pass  # it starts there, or has just ended
            if left == 0.0:
                raise ActorNotFoundError(
                    f"no node runs singleton {name} after {timeout:g} s; "
                    f"the message was not handled ({type(message).__qualname__})"
                )
            await asyncio.wait([change], timeout=PAUSE_SECONDS if left is None else min(left, PAUSE_SECONDS))


def _lease_of(name: str) -> str:
    return LEASE_PREFIX + name
