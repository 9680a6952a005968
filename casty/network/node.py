"""The state that all parts of a node quota: its options, actors and fatal error."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from casty.base.exceptions import for_log
from casty.base.logs import logger_of
from casty.base.text import text_of
from casty.errors import StorageError, SystemStoppedError
from casty.network.address import Address
from casty.network.endpoint import Endpoint, Identity
from casty.network.options import NodeOptions
from casty.raft.types import NodeId, ServerId
from casty.runtime.registry import Registry
from casty.wire.messages import MessageCodec

logger = logger_of(__name__)


class Failure:
    """The first error that ended Raft on this node; None while Raft runs. Listeners get it."""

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

    def crash(self, what: str, error: BaseException) -> None:
        """Ends Raft after an exception of the disk or a bug. A stopped server is better than a wrong one."""
        if isinstance(error, StorageError):
            self.set_error(error)
            return
        failure = StorageError(f"{what} has failed on this node: {text_of(error, repr)}")
        failure.__cause__ = error
        self.set_error(failure)


async def finish_shutdown(shutdown: Callable[[], Awaitable[None]]) -> None:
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
            await finish_shutdown(shutdown)
        except asyncio.CancelledError:
            if interrupted is None or is_cancelled or exc is not None:
                raise
            # Otherwise it is the cancellation of `interrupt`, which came just after the end of the body.
        is_ours = interrupted is not None and not is_cancelled and isinstance(exc, asyncio.CancelledError)
        if failure.error is not None and (exc is None or is_ours):
            raise failure.error from None


class Node(Endpoint):
    """The shared state of one node. Each of its parts holds it."""

    advertise: Address
    """Set when the node starts."""
    server: ServerId
    """This node together with its store. Set by `identify`."""

    def __init__(self, options: NodeOptions, registry: Registry, wire: MessageCodec) -> None:
        super().__init__(wire, registry.dead_letters, registry.tracing)
        self.options = options
        self.listen = options.listen
        """After the start, it has the real port."""
        self.registry = registry
        self.refused = registry.refused
        self.known_as = None if options.node_id is None else NodeId(options.node_id)
        """The node id; None before the start, unless the user gave one."""
        self.failure = Failure()
        self.start_finished = asyncio.Event()
        """Set when the start has succeeded or failed."""

    def begin(self) -> None:
        """Notes that the start begins, in the running event loop."""
        self.is_started = True
        self.loop = asyncio.get_running_loop()

    def identify(self, identity: Identity) -> None:
        """Takes the identity that the data directory has."""
        self.identity = identity
        self.server = ServerId(identity.node_id, identity.store_id)
        self.known_as = identity.node_id

    def set_bound_address(self, bound: Address) -> None:
        """Takes the address that the node really listens on."""
        self.listen = bound
        self.advertise = self.options.advertise or bound

    def begin_shutdown(self) -> None:
        """Notes that the node closes its connections, and takes no more calls."""
        self.is_ending = True

    @property
    def is_running(self) -> bool:
        """Whether its start has succeeded, and it does not close its connections yet."""
        return self.start_finished.is_set() and not self.is_ending

    def crash(self, what: str, error: Exception) -> None:
        if self.failure.error is None:
            self.failure.crash(what, error)
        else:  # `Failure` reports only the first error
            logger.error("%s has failed", what, exc_info=for_log(error), extra={"node": self.known_as})

    def require_not_stopped(self, call: str) -> None:
        """Raises the error that ended Raft here, SystemStoppedError after the end, and RuntimeError outside the
        loop."""
        if self.failure.error is not None:
            raise self.failure.error
        if self.is_ending or (self.registry.is_closed and not self.is_started):
            raise SystemStoppedError(f"{call} was called on a node that has shut down; nothing was done")
        self.registry.check_loop()

    def check_loop(self) -> None:
        self.registry.check_loop()
