"""`ActorSystem`: spawns actors in one event loop, finds them by name, and stops them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from contextvars import ContextVar
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, cast, get_origin, overload

from casty.actor import (
    Actor,
    ActorRef,
    Group,
    Interceptor,
    Mailbox,
    Receiver,
    Spawner,
    Supervision,
    checked_strategy,
)
from casty.base.arguments import (
    checked_callable,
    checked_count,
    checked_text,
    checked_timeout,
    shown_value,
)
from casty.base.logs import logger_of
from casty.dead_letters import DeadLetter, DeadLetters
from casty.errors import ActorNotFoundError, SystemStoppedError
from casty.runtime.local_ref import LocalRef
from casty.runtime.message_types import class_name
from casty.runtime.registry import Registry, check_name
from casty.runtime.tracing import tracing_of
from casty.values.registry import ADVICE_ON_SCRIPTS

if TYPE_CHECKING:
    from casty.cluster.system import DistributedActorSystem

logger = logger_of(__name__)


class ActorSystem(Spawner):
    """Runs actors in one event loop. The end of its `async with` block stops them all.

    - `mailbox_size` limits the queued messages of each actor whose class has no `mailbox` of its own. At the
      limit, senders wait. None means no limit.
    - `shutdown_timeout` is how many seconds actors have for their queued messages before they are cancelled.
      None means no limit.
    - `on_dead_letter` is called with each `DeadLetter`.
    - `supervision` says what happens to actors that fail and have no strategy of their own.
    - `context` lists context variables that travel with each message, also to other nodes: `receive`, and
      everything that it sends or asks, has the sender's values.
    - `interceptor` is called as `interceptor(operation, ref, message)` for each `send`, `ask` and `receive`,
      which then runs inside the context manager that it returns.

    Raises TypeError or ValueError for a wrong argument. A system belongs to the event loop of its first use. In
    another loop or thread, its methods raise RuntimeError.
    """

    def __init__(
        self,
        *,
        mailbox_size: int | None = None,
        shutdown_timeout: float | None = 10.0,
        on_dead_letter: Callable[[DeadLetter], object] | None = None,
        supervision: Supervision | None = None,
        context: Iterable[ContextVar[Any]] = (),
        interceptor: Interceptor | None = None,
    ) -> None:
        self._shutdown_timeout = checked_timeout(shutdown_timeout, "shutdown_timeout")
        if mailbox_size is not None:
            checked_count("mailbox_size", mailbox_size, least=1)
        if on_dead_letter is not None:
            checked_callable("on_dead_letter", on_dead_letter)
        self._shutdown: asyncio.Task[None] | None = None
        self._registry = Registry(
            self,
            mailbox=Mailbox(mailbox_size),
            copy=self._copier(),
            admitted=self._admitted if type(self)._admitted is not ActorSystem._admitted else None,
            dead_letters=DeadLetters(on_dead_letter),
            tracing=tracing_of(context, interceptor),
            supervision=checked_strategy(supervision) if supervision is not None else None,
        )

    @staticmethod
    def distributed(
        host: str, port: int, seeds: Iterable[str] = (), expected_cluster_size: int = 3, **options: Any
    ) -> DistributedActorSystem:
        """A system that is one node of a cluster. Raises TypeError or ValueError for a wrong argument.

        The arguments are those of `DistributedActorSystem`.
        """
        # The only import from a higher layer: `casty.cluster` imports this module.
        from casty.cluster.system import DistributedActorSystem

        return DistributedActorSystem(host, port, seeds, expected_cluster_size, **options)

    @property
    def node_id(self) -> str | None:
        """This node's id in its cluster; None in a system without a cluster."""
        return None

    @property
    def dead_letter_count(self) -> int:
        """How many messages became dead letters so far."""
        return self._registry.dead_letters.count

    @property
    def late_reply_count(self) -> int:
        """How many replies came after their ask had timed out or was cancelled."""
        return self._registry.late_reply_count

    def _spawn(
        self,
        actor: Callable[..., Actor[Any]],
        args: tuple[Any, ...],
        name: str | None,
        supervision: Supervision | None,
        kwargs: dict[str, Any],
    ) -> Coroutine[Any, Any, ActorRef[Any]]:
        return self._registry.spawn(actor, args, name, supervision, kwargs, None)

    @overload
    async def lookup(self, name: str, actor: None = None, *, timeout: float | None = 2.0) -> ActorRef[Any]: ...
    @overload
    async def lookup[T](
        self, name: str, actor: type[Receiver[T]], *, timeout: float | None = 2.0
    ) -> ActorRef[T]: ...
    async def lookup(
        self, name: str, actor: type[Receiver[Any]] | None = None, *, timeout: float | None = 2.0
    ) -> ActorRef[Any]:
        """A ref to the actor with that name. Only a search on other nodes waits, at most `timeout` seconds.

        Raises ActorNotFoundError if there is none. The caller's fault: TypeError if `actor` is given and the
        class differs, TypeError or ValueError for a wrong argument, and RuntimeError in another event loop.
        """
        checked_timeout(timeout)
        ref = self._lookup_here(name, actor)
        if ref is None:
            await asyncio.sleep(0)  # so that a loop of retries does not block the event loop
            raise ActorNotFoundError(f"there is no actor named {name!r}")
        return ref

    @overload
    def group(self, name: str, actor: None = None) -> Group[Any]: ...
    @overload
    def group[T](self, name: str, actor: type[Actor[T]]) -> Group[T]: ...
    def group(self, name: str, actor: type[Actor[Any]] | None = None) -> Group[Any]:
        """The group of that name: actors join it, and others send to its members.

        It is the same object as long as you keep it. A group without members that no code refers to is freed;
        in a cluster, one or two minutes after its last use. With `actor`, type checkers know which messages the
        members take. The caller's fault: ValueError or TypeError for a wrong argument, and RuntimeError in
        another event loop.
        """
        check_name(checked_text("a group's name", name), "group")
        _check_actor_class("group", actor)
        self._registry.check_loop()
        return self._registry.groups.group(name)

    async def stop(self, ref: ActorRef[Any], *, timeout: float | None = 5.0) -> None:
        """Stops an actor of this system after its queued messages, and its children before it.

        After `timeout` seconds the actor is cancelled; None means never. Returns at once if the actor has
        stopped already, or if the caller is the actor itself or one of its descendants. The caller's fault:
        ValueError for an actor of another system, TypeError or ValueError for a wrong argument, and
        RuntimeError in another event loop.
        """
        checked_timeout(timeout)
        if not isinstance(cast("object", ref), ActorRef):
            raise TypeError(f"stop takes the ref of an actor, not {shown_value(ref)}")
        cell = ref.cell if isinstance(ref, LocalRef) else None
        if cell is None or cell.host is not self._registry:
            raise ValueError(f"{ref!r} does not live in this system; ask it to stop itself")
        self._registry.check_loop()
        here = asyncio.current_task()
        cell.close(drain=True)
        if any(relative.task is here for relative in cell.subtree()):
            return
        try:
            async with asyncio.timeout(timeout):
                await cell.wait_stopped()
        except TimeoutError:
            logger.warning("actor %s had not stopped in %s s and is cancelled", ref, timeout)
            cell.kill()
            await cell.wait_stopped()

    async def shutdown(self) -> None:
        """Stops all actors, the youngest first, each after its queued messages.

        `system.spawn` fails from now on, but actors may still spawn children to handle those messages.
        Further calls wait for the same shutdown. A call by an actor returns at once, because that actor must
        stop, too. Raises RuntimeError in another event loop.
        """
        self._registry.check_loop()
        if self._shutdown is None:
            self._registry.bind()
            self._shutdown = asyncio.create_task(self._shut_down())
        if not self._registry.is_called_by_actor():
            await asyncio.shield(self._shutdown)

    async def __aenter__(self) -> Self:
        if self._registry.is_closed:
            raise SystemStoppedError("the actor system has been shut down; make a new one")
        self._registry.bind()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.shutdown()

    # `DistributedActorSystem` overrides some of these.

    async def _shut_down(self) -> None:
        """Runs all phases of a shutdown, even if an earlier one fails."""
        try:
            self._refuse_work()
            await self._announce_leave()
        finally:
            try:
                await self._stop_actors()
            finally:
                await self._disconnect()

    def _refuse_work(self) -> None:
        """Phase 1: refuses new top-level actors."""
        self._registry.is_closed = True
        self._registry.groups.end()

    async def _announce_leave(self) -> None:
        """Phase 2: a node of a cluster tells the others that it leaves."""

    async def _stop_actors(self) -> None:
        """Phase 3: stops every actor after its queued messages."""
        await self._registry.stop_all(self._shutdown_timeout)

    async def _disconnect(self) -> None:
        """Phases 4 to 7: only a node of a cluster has them."""

    def _lookup_here(self, name: str, actor: type[Receiver[Any]] | None) -> ActorRef[Any] | None:
        """The actor with that name on this node, or None. Raises TypeError if it has another class."""
        checked_text("an actor's name", name)
        _check_actor_class("lookup", actor)
        self._registry.check_loop()
        cell = self._registry.find_live(name)
        if cell is None:
            return None
        check_class(name, actor, class_name(cell.kind))
        return cell.ref

    def _admitted(self, kind: Any) -> None:
        """Called before an actor of this class starts, so that other nodes may send its message types."""

    def _copier(self) -> Callable[[Any], Any] | None:
        """The function that copies each message and reply; None if they are passed by reference."""
        return None


def registry_of(system: ActorSystem) -> Registry:
    """The cells of a system, for its metrics. They are not public."""
    return system._registry  # pyright: ignore[reportPrivateUsage] (the one way in)


def _check_actor_class(call: str, actor: object) -> None:
    """Raises TypeError unless it is None or an Actor class, perhaps with type arguments."""
    kind = cast("object", get_origin(actor) or actor)
    if kind is not None and not (isinstance(kind, type) and issubclass(kind, Receiver)):
        raise TypeError(f"{call} takes a name and an Actor class, not {shown_value(actor)}")


def check_class(name: str, expected: type[Receiver[Any]] | None, found: str) -> None:
    """Raises TypeError unless the class that was found is the expected one. Another implementation may name
    none (spec MSG-7)."""
    if expected is None or not found or found == (wanted := class_name(expected)):
        return
    (module, _, kind), (other, _, other_kind) = found.partition(":"), wanted.partition(":")
    advice = f": {ADVICE_ON_SCRIPTS}" if kind == other_kind and "__main__" in (module, other) else ""
    raise TypeError(f"actor {name!r} is a {found}, not a {wanted}{advice}")
