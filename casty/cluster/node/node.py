"""The state that all parts of a node share: its identity, event loop, codec, tasks, log and fatal error."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, NamedTuple

from casty.base.containers import OrderedSet
from casty.base.exceptions import for_log
from casty.base.text import text_of
from casty.cluster.node.address import Address
from casty.cluster.node.log_limiter import LogLimiter
from casty.cluster.node.options import NodeOptions
from casty.cluster.node.timer import Timer
from casty.errors import StorageError, SystemStoppedError
from casty.raft.types import Boot, NodeId, ServerId, StoreId
from casty.runtime.registry import Registry
from casty.wire.messages import MessageCodec

logger = logging.getLogger(__name__)

TICK_SECONDS = 1.0
"""`Node.tick` runs this often. It drives pings, lease expiry and the other periodic checks."""


class Failure:
    """The first error that ended Raft on this node; None while Raft runs. Listeners get it."""

    def __init__(self) -> None:
        self.error: StorageError | None = None
        self._listeners: list[Callable[[StorageError], None]] = []

    def listen(self, listener: Callable[[StorageError], None]) -> None:
        self._listeners.append(listener)

    def happen(self, error: StorageError) -> None:
        if self.error is None:
            self.error = error
            for listener in self._listeners:
                listener(error)

    def crash(self, what: str, error: BaseException) -> None:
        """Ends Raft after an exception of the disk or a bug. A stopped server is better than a wrong one."""
        if isinstance(error, StorageError):
            self.happen(error)
            return
        failure = StorageError(f"{what} has failed on this node: {text_of(error, repr)}")
        failure.__cause__ = error
        self.happen(failure)


async def to_the_end(shutdown: Callable[[], Awaitable[None]]) -> None:
    """Shuts down completely. A cancellation is raised only afterwards; otherwise sockets and locks would stay
    open."""
    try:
        await shutdown()
    except asyncio.CancelledError:
        await shutdown()
        raise


class CancelScope:
    """Cancels the body of an `async with` block from outside. Create it in the task that enters the block."""

    def __init__(self) -> None:
        self._task: asyncio.Task[Any] | None = asyncio.current_task()
        self._interrupted: asyncio.Task[Any] | None = None

    def interrupt(self) -> None:
        """Cancels the body of the block, unless the task is already leaving it."""
        if self._task is not None:
            self._interrupted = self._task
            self._task.cancel()

    async def leave(
        self, exc: BaseException | None, failure: Failure, shutdown: Callable[[], Awaitable[None]]
    ) -> None:
        """Shuts the node down. Raises the node's failure, unless the body has raised another error.

        `exc` is the exception of the body. A cancellation from elsewhere is raised again.
        """
        self._task = None
        interrupted = self._interrupted
        is_cancelled = interrupted is not None and interrupted.uncancel() > 0
        try:
            await to_the_end(shutdown)
        except asyncio.CancelledError:
            if interrupted is None or is_cancelled or exc is not None:
                raise
            # Otherwise it is the cancellation of `interrupt`, which came just after the end of the body.
        is_ours = interrupted is not None and not is_cancelled and isinstance(exc, asyncio.CancelledError)
        if failure.error is not None and (exc is None or is_ours):
            raise failure.error from None


class Identity(NamedTuple):
    """What every hello of this node says. Lane, address and cluster id are added when the hello is sent."""

    node_id: NodeId
    store_id: StoreId
    boot_id: bytes
    cluster: str
    expected_size: int
    member: bool
    boots: tuple[Boot, ...] = ()
    """The latest boots of its data directory, newest first; empty if it has none."""


class Node:
    """The shared state of one node. Each of its parts holds it."""

    loop: asyncio.AbstractEventLoop
    """Set when the node starts, like `identity` and `advertise`."""
    identity: Identity
    advertise: Address

    def __init__(self, options: NodeOptions, registry: Registry, wire: MessageCodec) -> None:
        self.options = options
        self.listen = options.listen
        """After the start, it has the real port."""
        self.registry = registry
        self.wire = wire
        self.known_as = None if options.node_id is None else NodeId(options.node_id)
        """The node id; None before the start, unless the user gave one."""
        self.failure = Failure()
        self.log_limiter = LogLimiter()
        self.is_started = False
        self.start_finished = asyncio.Event()
        """Set when the start has succeeded or failed."""
        self.is_ending = False
        """The node is closing its connections and makes no new ones."""
        self._tasks: OrderedSet[asyncio.Task[Any]] = OrderedSet()
        self._on_tick: list[Callable[[], None]] = []
        self._tick_timer = Timer(self.tick)

    @property
    def server(self) -> ServerId:
        """This node together with its store."""
        return ServerId(self.identity.node_id, self.identity.store_id)

    def require_not_over(self, call: str) -> None:
        """Raises the error that ended Raft here, SystemStoppedError after the end, and RuntimeError outside the
        loop."""
        if self.failure.error is not None:
            raise self.failure.error
        if self.is_ending or (self.registry.is_closed and not self.is_started):
            raise SystemStoppedError(f"{call} was called on a node that has shut down; nothing was done")
        self.registry.check_loop()

    async def require_running(self, call: str) -> None:
        """Like `require_not_over`, and raises RuntimeError before the start."""
        try:
            self.require_not_over(call)
            if not self.is_started:
                msg = f"{call} needs a started node: call it in its `async with` block or during serve()"
                raise RuntimeError(msg)
        except Exception:
            await asyncio.sleep(0)  # a loop of retries must let others run
            raise

    def on_tick(self, callback: Callable[[], None]) -> None:
        """Calls the function once a second, from the start of this node to its end, in the order of these
        calls."""
        self._on_tick.append(callback)

    def tick(self) -> None:
        """Calls the functions of `on_tick` now, and again every second."""
        for callback in self._on_tick:
            callback()
        self._tick_timer.set(self.loop, self.loop.time() + TICK_SECONDS)

    def stop_ticking(self) -> None:
        self._tick_timer.cancel()

    def create_task(self, work: Coroutine[Any, Any, object], *, eager: bool = False) -> asyncio.Task[Any]:
        """Runs a coroutine in a task that ends with this node. With `eager`, it begins in this call."""
        task = asyncio.Task(work, loop=self.loop, eager_start=eager)
        self._tasks.add(task)
        task.add_done_callback(self._forget_task)
        return task

    def _forget_task(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("a task of this node failed", exc_info=for_log(error))

    async def end_tasks(self) -> None:
        """Cancels the tasks of this node, and waits until they have ended."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
