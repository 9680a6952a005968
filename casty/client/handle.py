"""`ClusterHandle`, the interface that a client shares with a node."""

from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol, overload

from casty.actor import Actor, ActorRef, AnyRequest, Request
from casty.replicated.api.actor import Query, ReplicatedActor, ReplicatedRef
from casty.replicated.api.changes import Change
from casty.replicated.api.jobs import Handler, JobOf
from casty.replicated.leases.client import Lease
lazy from casty.raft_host.apply.callbacks import LogPosition


class ClusterHandle(Protocol):
    """The methods for calling a cluster that both `DistributedActorSystem` and `Client` have.

    Use this protocol to annotate code that calls actors, uses the log or runs jobs. That code then type-checks
    whether it gets its handle from `embedded` or from `connect`. Both classes document each method in full,
    including the errors that it raises.

    Example:
        >>> import asyncio
        >>> import casty
        >>> class Greeter(casty.ReplicatedActor[str]):
        ...     async def receive(self, msg, ctx):
        ...         ctx.reply(f"Hello, {msg}!")
        >>> def setup(system):
        ...     system.replicate("greeter", Greeter)
        >>> async def greet(cluster: casty.ClusterHandle, name: str) -> None:
        ...     print(await cluster.ref("greeter/en", Greeter).ask(name))
        >>> async def main():
        ...     async with casty.embedded("data", setup, port=0) as system:
        ...         await greet(system, "node")
        ...         async with casty.connect([str(system.listen)]) as client:
        ...             await greet(client, "client")
        >>> asyncio.run(main())
        Hello, node!
        Hello, client!
    """

    @overload
    def ref(self, name: str, actor: None = None) -> ReplicatedRef[Any]: ...
    @overload
    def ref[T](self, name: str, actor: Callable[..., ReplicatedActor[T]]) -> ReplicatedRef[T]: ...
    @overload
    def ref[T](self, name: str, actor: Callable[..., Actor[T]]) -> ActorRef[T]: ...
    def ref(self, name: str, actor: Callable[..., object] | None = None) -> ActorRef[Any]:
        """Return a reference to a replicated or distributed actor, without contacting the cluster.

        Args:
            name: The actor's type name and key, such as `"account/42"`.
            actor: The actor's class, which lets type checkers verify your messages. A distributed actor
                requires it.

        Returns:
            A reference to the actor, which need not exist yet.
        """
        ...

    @overload
    async def execute[R](
        self, command: Request[R], *, timeout: float | None = 5.0, idempotency_key: str | None = None
    ) -> R: ...
    @overload  # see `ActorRef.ask`
    async def execute(
        self, command: AnyRequest, *, timeout: float | None = 5.0, idempotency_key: str | None = None
    ) -> object: ...
    @overload
    async def execute(
        self, command: object, *, timeout: float | None = 5.0, idempotency_key: str | None = None
    ) -> Any: ...
    async def execute(
        self, command: object, *, timeout: float | None = 5.0, idempotency_key: str | None = None
    ) -> Any:
        """Pass a command to every member's apply callback exactly once.

        Args:
            command: The serializable value for the apply callback. A `Request[R]` gives the result its type.
            timeout: Seconds to wait, or `None` to wait indefinitely.
            idempotency_key: A string that makes your own retries safe, even from another process.

        Returns:
            A copy of what the callback returned.
        """
        ...

    def commands(self, *, after: int) -> AsyncGenerator[tuple[Any, LogPosition]]:
        """Follow the commands that the apply callback accepts.

        Args:
            after: The log index up to which you have the commands, or 0.

        Yields:
            Each command with its `LogPosition`, in log order, without gaps or repetitions.
        """
        ...

    def worker[J, R](
        self,
        job: Callable[..., JobOf[J, R]],
        handler: Handler[J, R],
        *,
        concurrency: int = 10,
        stop_timeout: float = 5.0,
    ) -> None:
        """Run jobs of one class in the background until the node or client stops.

        Args:
            job: The `Job` subclass to run.
            handler: Called as `handler(job, ctx)` to compute the result.
            concurrency: Maximum number of attempts that this worker runs at once.
            stop_timeout: Seconds that running attempts get to finish at shutdown.
        """

    def keys(self, name: str, *, prefix: str = "", timeout: float = 5.0) -> AsyncGenerator[str]:
        """List the keys of a replicated actor type.

        Args:
            name: The actor type, as passed to `replicate`.
            prefix: Only list keys that start with this string.
            timeout: Seconds to wait for each page of keys.

        Yields:
            The keys in sorted order.
        """
        ...

    def changes[R](self, name: str, query: Query[R], *, after: str | None = None) -> AsyncGenerator[Change[R]]:
        """Read the change feed of a replicated actor type.

        Args:
            name: An actor type that the members registered with `changes=True`.
            query: The query to run on each changed actor.
            after: The `cursor` of the last item that you processed.

        Yields:
            `Changed`, `Deleted`, `QueryFailed` and `UpToDate` items.
        """
        ...

    def lease(
        self, name: str, *, duration: float = 10.0, timeout: float | None = None
    ) -> AbstractAsyncContextManager[Lease]:
        """Hold a cluster-wide lock during an `async with` block.

        Args:
            name: The name of the lease.
            duration: Seconds until the lease expires unless it is renewed.
            timeout: Seconds to wait for the lease, or `None` to wait indefinitely.

        Returns:
            A context manager that yields the `Lease`.
        """
        ...

    def register_type[T](
        self,
        cls: type[T],
        name: str | None = None,
        *,
        encode: Callable[[T], object] | None = None,
        decode: Callable[[Any], T] | None = None,
    ) -> None:
        """Register a class so that its instances can be used in messages and replies.

        Args:
            cls: A dataclass, enum or `ApplicationError` subclass, or any class with `encode` and `decode`.
            name: A stable name for the type on the wire.
            encode: Converts an instance to a serializable value.
            decode: Rebuilds an instance from the value that `encode` returned.
        """
