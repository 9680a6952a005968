"""State shared by all components of a node: its options, actors and fatal error."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from casty.base.exceptions import for_log
from casty.base.interrupts import finish_shutdown
from casty.base.logs import logger_of
from casty.base.text import text_of
from casty.errors import StorageError, SystemStoppedError
from casty.node.address import Address
from casty.node.endpoint import Endpoint, Identity
from casty.node.options import NodeOptions
from casty.raft.types import NodeId, ServerId
from casty.runtime.registry import Registry
from casty.wire.messages import MessageCodec

logger = logger_of(__name__)


class Failure:
    """Holds the first fatal error of a node, and notifies listeners when it occurs."""

    def __init__(self) -> None:
        self.error: StorageError | None = None
        self._listeners: list[Callable[[StorageError], None]] = []

    def listen(self, listener: Callable[[StorageError], None]) -> None:
        self._listeners.append(listener)

    def set_error(self, error: StorageError) -> None:
        if self.error is None:
            self.error = error
            for listener in self._listeners:
                listener(error)

    def set_error_and_notify_soon(self, error: StorageError, loop: asyncio.AbstractEventLoop) -> None:
        """Record the error at once, but run the listeners in the next iteration of the event loop."""
        if self.error is None:
            self.error = error
            for listener in self._listeners:
                loop.call_soon(listener, error)

    def crash(self, what: str, error: BaseException) -> None:
        """Stop Raft after a disk error or a bug, because continuing could corrupt replicated state."""
        if isinstance(error, StorageError):
            self.set_error(error)
            return
        failure = StorageError(f"{what} failed on this node: {text_of(error, repr)}")
        failure.__cause__ = error
        self.set_error(failure)


class CancelScope:
    """Lets other code cancel the body of an `async with` block.

    The scope must be created in the task that enters the block.
    """

    def __init__(self) -> None:
        self._task: asyncio.Task[Any] | None = asyncio.current_task()
        self._interrupted: asyncio.Task[Any] | None = None
        self._earlier_cancellations = 0
        """The task's `cancelling()` before the interruption. See `clear_stale_cancellation`."""

    def interrupt(self) -> None:
        """Cancel the body of the `async with` block, unless the block is already exiting."""
        if self._task is not None:
            self._interrupted = self._task
            self._earlier_cancellations = self._task.cancelling()
            self._task.cancel()

    async def leave(
        self, exc: BaseException | None, failure: Failure, shutdown: Callable[[], Awaitable[None]]
    ) -> None:
        """Shut the node down at the end of the `async with` block.

        If the node had a fatal error, raise that error, unless the body of the block raised an exception
        itself.

        `exc` is the exception raised by the body. Cancellations not caused by `interrupt` propagate.
        """
        self._task = None
        interrupted = self._interrupted
        is_cancelled = interrupted is not None and interrupted.uncancel() > self._earlier_cancellations
        try:
            await finish_shutdown(shutdown)
        except asyncio.CancelledError:
            if interrupted is None or is_cancelled or exc is not None:
                raise
            # Otherwise it is the cancellation of `interrupt`, which came just after the end of the body.
        is_ours = interrupted is not None and not is_cancelled and isinstance(exc, asyncio.CancelledError)
        if failure.error is not None and (exc is None or is_ours):
            raise failure.error from None


class Node(Endpoint):
    """The state shared by all components of a node."""

    advertise: Address
    """Set when the node starts."""
    server: ServerId
    """The node id paired with the storage id. Set by `identify`."""

    def __init__(
        self, options: NodeOptions, registry: Registry, wire: MessageCodec, restricted_wire: MessageCodec
    ) -> None:
        super().__init__(wire, registry.dead_letters, registry.tracing)
        self.restricted_wire = restricted_wire
        """Like `wire`, but decodes only the classes that the application declared (spec CLIENT-7)."""
        self.options = options
        self.listen = options.listen
        """The listening address, which includes the actual port once the node has started."""
        self.registry = registry
        self.failure_log = registry.failure_log
        self.refused = registry.refused
        self.known_as = None if options.node_id is None else NodeId(options.node_id)
        """The node id. Before startup, this is None unless the user specified an id."""
        self.failure = Failure()
        self.start_finished = asyncio.Event()
        """Set when startup has finished, whether or not it succeeded."""

    def begin(self) -> None:
        """Mark the node as started and bind it to the running event loop."""
        self.is_started = True
        self.loop = asyncio.get_running_loop()

    def identify(self, identity: Identity) -> None:
        """Adopt the identity loaded from storage."""
        self.identity = identity
        self.server = ServerId(identity.node_id, identity.store_id)
        self.known_as = identity.node_id

    def set_bound_address(self, bound: Address) -> None:
        """Record the listening address, which is also the default address to advertise."""
        self.listen = bound
        self.advertise = self.options.advertise or bound

    def begin_shutdown(self) -> None:
        """Mark the node as shutting down, so that it rejects further calls."""
        self.is_ending = True

    @property
    def is_running(self) -> bool:
        """Whether the node has finished starting and is not shutting down."""
        return self.start_finished.is_set() and not self.is_ending

    def crash(self, what: str, error: Exception) -> None:
        if self.failure.error is None:
            self.failure.crash(what, error)
        else:  # `Failure` reports only the first error
            logger.error("%s has failed", what, exc_info=for_log(error), extra={"node": self.known_as})

    def require_not_stopped(self, call: str) -> None:
        """Raise an error if the node cannot accept a call.

        A failed node raises its fatal error, and a node that has shut down raises SystemStoppedError. A
        call from outside the node's event loop raises RuntimeError.
        """
        if self.failure.error is not None:
            raise self.failure.error
        if self.is_ending or (self.registry.is_closed and not self.is_started):
            raise SystemStoppedError(f"{call} was called on a node that has shut down; nothing was done")
        self.registry.check_loop()

    def check_loop(self) -> None:
        self.registry.check_loop()
