"""`connect` and `Client`: calls a cluster from a program that is no part of it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from functools import partial
from types import TracebackType
from typing import Any, Final, Self, TypedDict, Unpack, overload

from casty.actor import ActorRef, Interceptor
from casty.base import platform
from casty.base.arguments import (
    checked_callable,
    checked_seconds,
    checked_text,
    checked_texts,
    checked_timeout,
)
from casty.base.exceptions import for_log
from casty.base.logs import logger_of
from casty.base.text import text_of
from casty.client.leader import ClientLeader
from casty.cluster.arguments import checked_duration, checked_keys, checked_replicated, checked_tls, own_name
from casty.dead_letters import DeadLetter, DeadLetters
from casty.errors import SystemStoppedError
from casty.network.address import Address, parse_address
from casty.network.endpoint import Endpoint, Identity
from casty.network.node import finish_shutdown
from casty.network.options import EVERY_MEMBER, checked_cluster_name, checked_node_id, default_node_id
from casty.network.tls import TLS
from casty.raft.types import StoreId
from casty.replicated.api.actor import Query, ReplicatedActor, ReplicatedRef
from casty.replicated.api.changes import Change
from casty.replicated.api.jobs import Handler, JobOf
from casty.replicated.changes.client import read_changes
from casty.replicated.client.refs import ActorClient, ForeignRef, ref_parts
from casty.replicated.client.route import Route
from casty.replicated.client.trusted_types import TrustedTypes
from casty.replicated.jobs.worker import Workers
from casty.replicated.leases.client import Lease, LeaseClient
from casty.replicated.protocol.builtin_types import new_registry
from casty.runtime.host import running_loop
from casty.runtime.no_await import refuse_await
from casty.runtime.tracing import tracing_of
from casty.values.value_codec import ValueCodec
from casty.wire.messages import MessageCodec

logger = logger_of(__name__)


class BlockingOptions(TypedDict, total=False):
    """The keywords of `connect_blocking`."""

    tls: TLS | None
    cluster: str
    name: str | None
    trusted_modules: Iterable[str] | None
    context: Iterable[ContextVar[Any]]
    interceptor: Interceptor | None


class ClientOptions(BlockingOptions, total=False):
    """The keywords of `connect`."""

    on_dead_letter: Callable[[DeadLetter], object] | None


def connect(seeds: Iterable[str], **options: Unpack[ClientOptions]) -> Client:
    """A light client of the cluster at these addresses: `async with casty.connect(seeds) as client:`.

    One member among the seeds is enough; the client learns the others. It connects in the background, at its
    first use. So it can be created while the cluster is down, and each call waits up to its own timeout.

    - `seeds` are addresses of members, such as `"10.0.0.1:8001"`.
    - `tls` has the client's certificate. It is needed if the members use TLS.
    - `cluster` is the name that the members have for their cluster.
    - `name` appears in logs and as the holder of leases; many clients may have the same. With `check_node_id`,
      the certificate must have it. The default consists of the machine's name and the process id.
    - `trusted_modules` is that of `DistributedActorSystem`.
    - `on_dead_letter`, `context` and `interceptor` are those of `ActorSystem`.

    Raises TypeError or ValueError for a wrong argument, and ssl.SSLError if a file of `tls` cannot be used.
    """
    return Client(seeds, **options)


_ONLY_REPLICATED: Final = "a light client reaches only those; use a node with member=False"


class ClientParts(Endpoint):
    """The objects that make up a light client. It starts at its first use."""

    def __init__(
        self,
        seeds: Iterable[str],
        *,
        tls: TLS | None = None,
        cluster: str = "casty",
        name: str | None = None,
        trusted_modules: Iterable[str] | None = None,
        on_dead_letter: Callable[[DeadLetter], object] | None = None,
        context: Iterable[ContextVar[Any]] = (),
        interceptor: Interceptor | None = None,
    ) -> None:
        addresses = [*map(parse_address, checked_texts("seeds", seeds, "addresses"))]
        if not addresses:
            raise ValueError("seeds must have the address of at least one member, such as ['10.0.0.1:7000']")
        if on_dead_letter is not None:
            checked_callable("on_dead_letter", on_dead_letter)
        trusted = (
            None if trusted_modules is None else checked_texts("trusted_modules", trusted_modules, "names")
        )
        self.types = types = new_registry(trusted)
        values = ValueCodec(types, ref_parts=ref_parts, make_ref=self.ref)
        super().__init__(MessageCodec(values), DeadLetters(on_dead_letter), tracing_of(context, interceptor))
        self._name = None if name is None else checked_node_id(checked_text("name", name))
        self._cluster = checked_cluster_name(checked_text("cluster", cluster))
        self.leader = leader = ClientLeader(self, addresses, checked_tls(tls))
        codec = partial(ValueCodec, ref_parts=ref_parts, make_ref=self.ref)
        self.replicas = ActorClient(self, Route(self, leader, leader.sender), types, codec)
        self.leases = LeaseClient(self, self.replicas)
        self.workers = Workers(self, self.replicas, types)
        self.actors = TrustedTypes(self.types)
        self._closing: asyncio.Task[None] | None = None
        self._failure: SystemStoppedError | None = None
        self.crashed = asyncio.Event()
        """Set when an internal error has closed the client. `require_not_stopped` then raises it."""

    def ref(self, node_id: str, address: str) -> ActorRef[Any]:
        """The ref for the parts on the wire."""
        return (
            self.replicas.ref(address)
            if node_id == EVERY_MEMBER
            else ForeignRef(node_id, address, _ONLY_REPLICATED)
        )

    def check_loop(self) -> None:
        loop = running_loop()
        if self.is_started and loop is self.loop:
            return
        refuse_await(loop)
        if self.is_started or loop is None:
            raise RuntimeError(
                "a client was used outside the event loop and the process of its first use; create one for "
                "each loop, or use casty.connect_blocking"
            )
        self._start(loop)

    def _start(self, loop: asyncio.AbstractEventLoop) -> None:
        # The ids are drawn here, so each process that has inherited an unused client has its own.
        random = platform.current().random
        name = self._name or default_node_id(Address("", platform.current().pid()), socket.gethostname())
        self.identity = Identity(
            name, StoreId(random.randbytes(16)), random.randbytes(16), self._cluster, 1, False
        )
        self.loop = loop
        self.known_as = name
        self.is_started = True
        if not self.is_ending:
            self.tick()
            self.leader.connections.check()

    def crash(self, what: str, error: Exception) -> None:
        text = f"this client has closed because {what} failed: {text_of(error, repr)}; create a new client"
        logger.error("%s", text, exc_info=for_log(error), extra={"node": self.known_as})
        if self._failure is not None:
            return
        self._failure = SystemStoppedError(text)
        self._failure.__cause__ = error
        self.crashed.set()
        self._closing = self._closing or self.loop.create_task(self._close())
        for job in self.workers.by_class:
            self.workers.retire(job)
        self.leases.end(self._failure)
        self.replicas.session.end(self._failure)
        self.leader.end(self._failure)

    def require_not_stopped(self, call: str) -> None:
        if self._failure is not None:
            raise self._failure
        if self.is_ending:
            raise SystemStoppedError(f"{call} was called on a client that is closed; nothing was done")
        self.check_loop()

    async def close(self) -> None:
        """See `Client.close`."""
        self.is_ending = self.is_ending or not self.is_started
        self.check_loop()
        self._closing = self._closing or self.loop.create_task(self._close())
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        error = self._failure or SystemStoppedError("this client is closed")
        await self.workers.stop()
        self.leases.end(error)
        await self.leases.drain()
        await self.replicas.drain()
        self.is_ending = True
        self.replicas.session.end(error)
        self.leader.end(error)
        self.stop_ticking()
        await self.leader.connections.close()
        await self.end_tasks()


class Client:
    """A light client: see `connect`. It listens on no port, hosts no actors, and has one connection.

    It belongs to the event loop of its first use. In another loop or thread, its calls raise RuntimeError;
    after `close` they raise SystemStoppedError. All raise TypeError or ValueError for a wrong argument.
    """

    def __init__(self, seeds: Iterable[str], **options: Unpack[ClientOptions]) -> None:
        self._parts = ClientParts(seeds, **options)

    async def __aenter__(self) -> Self:
        """Begins to connect, and does not wait; see `wait_ready`."""
        self._parts.require_not_stopped("async with")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await finish_shutdown(self.close)

    async def close(self) -> None:
        """Stops its workers, gives its leases back, and waits for each open message until its deadline, at most
        30 s. Then it ends all other calls and its session, and disconnects. You may call this again.

        A sent message that may be lost is a dead letter, and is logged as a warning (ACTOR-67).
        """
        await self._parts.close()

    @property
    def leader_id(self) -> str | None:
        """The node id of the leader that it is connected with; None if there is none. Any thread may read
        it."""
        connection = self._parts.leader.connections.leader
        return None if connection is None else connection.node_id

    @property
    def dead_letter_count(self) -> int:
        """How many sent messages became dead letters so far."""
        return self._parts.dead_letters.count

    async def wait_ready(self, timeout: float | None = None) -> None:
        """Waits until it is connected with the leader. No other call needs this; it shows wrong options early.

        `timeout` is in seconds; None means no limit. Raises TimeoutError, which says what each address has
        done, and HandshakeError if all seeds and this client refuse each other.
        """
        seconds, leader = checked_timeout(timeout), self._parts.leader
        await self._parts.require_running("wait_ready()")
        try:
            async with asyncio.timeout(seconds):
                while self.leader_id is None:
                    if (error := leader.connections.refusal()) is not None:
                        raise error
                    await leader.pause()
        except TimeoutError:
            raise TimeoutError(f"after {seconds:g} s {leader.connections.explain()}") from None

    def register_type[T](
        self,
        cls: type[T],
        name: str | None = None,
        *,
        encode: Callable[[T], object] | None = None,
        decode: Callable[[Any], T] | None = None,
    ) -> None:
        """See `DistributedActorSystem.register_type`. Make the same calls as the members."""
        self._parts.types.register(cls, name, encode=encode, decode=decode)

    # For `type[...]`, mypy refuses an abstract class such as `ReplicatedActor[M]`.
    @overload
    def ref(self, name: str, actor: None = None) -> ReplicatedRef[Any]: ...
    @overload
    def ref[T](self, name: str, actor: Callable[..., ReplicatedActor[T]]) -> ReplicatedRef[T]: ...
    def ref(self, name: str, actor: Callable[..., ReplicatedActor[Any]] | None = None) -> ReplicatedRef[Any]:
        """The ref of the replicated actor with that name, such as "account/42". It costs no lookup, and you may
        call this at any time.

        `actor` is its class, or `ReplicatedActor[M]` if you have only the messages. It types the ref, and lets
        replies hold the types of its package.
        """
        checked_replicated(name, actor)
        self._parts.actors.add(actor)
        return self._parts.replicas.ref(name)

    def keys(self, name: str, *, prefix: str = "", timeout: float = 5.0) -> AsyncGenerator[str]:
        """See `DistributedActorSystem.keys`."""
        return self._parts.replicas.keys(*checked_keys(name, prefix), checked_seconds("timeout", timeout))

    def changes[R](self, name: str, query: Query[R], *, after: str | None = None) -> AsyncGenerator[Change[R]]:
        """See `DistributedActorSystem.changes`."""
        return read_changes(self._parts.replicas, checked_keys(name, "")[0], query, after)

    def worker[J, R](
        self,
        job: Callable[..., JobOf[J, R]],
        handler: Handler[J, R],
        *,
        concurrency: int = 10,
        stop_timeout: float = 5.0,
    ) -> None:
        """Works on the jobs of this class until `close`. See `DistributedActorSystem.worker`."""
        self._parts.require_not_stopped("worker()")
        self._parts.workers.add(job, handler, concurrency, stop_timeout)

    def lease(
        self, name: str, *, duration: float = 10.0, timeout: float | None = None
    ) -> AbstractAsyncContextManager[Lease]:
        """A lease, for an `async with` block. See `DistributedActorSystem.lease`, also for the errors."""
        return self._parts.leases.hold(
            own_name("lease", name), checked_duration(duration), checked_timeout(timeout)
        )


def parts_of(client: Client) -> ClientParts:
    """The parts of a client, for the blocking client and `casty.testing`. They are not public."""
    return client._parts  # pyright: ignore[reportPrivateUsage] (the one way in)
