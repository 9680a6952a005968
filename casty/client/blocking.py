"""`connect_blocking` and `BlockingClient`: a light client for programs without an event loop.

How it works. Each process that uses it gets a `Client` of its own, in a `ClientThread`. No call leaves work
behind, so a process may end at any time between two calls.

What must never happen:

- a forked child uses the session, the leases or the event loop of its parent;
- a lease is given back while its block still runs. Blocking code cannot be cancelled.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import threading
import warnings
from collections.abc import AsyncGenerator, Callable, Generator, Iterable
from contextlib import AbstractContextManager
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, Unpack, cast, overload

from casty.actor import ActorRef
from casty.base.arguments import checked_timeout
from casty.base.futures import fail, resolve
from casty.client.client import BlockingOptions, Client, parts_of
from casty.client.thread import CHECK_SECONDS, ClientThread, NoAnswerError
from casty.errors import (
    AskTimeoutError,
    CastyError,
    LeaseLostError,
    NotExecutedError,
    NotSentError,
    SystemStoppedError,
)
from casty.replicated.api.actor import Query, ReplicatedActor, ReplicatedRef
from casty.replicated.api.changes import Change
from casty.replicated.leases.client import DRAIN_SECONDS, Lease

if TYPE_CHECKING:
    from casty.actor import Question
    from casty.replicated.api.actor import QueryOf


def connect_blocking(seeds: Iterable[str], **options: Unpack[BlockingOptions]) -> BlockingClient:
    """Like `connect`, for Django, Flask, Celery, scripts and notebooks: the calls block.

    Create one for the whole program, for example at import. All threads and greenlets may share it. After a
    fork, each process has its own connection and session, and is another holder of leases. A client that is
    dropped without `close` closes itself, with a ResourceWarning.

    It has no `on_dead_letter`, because `send` raises. `interceptor` runs in its thread, and must not call it.
    """
    return BlockingClient(seeds, **options)


class _Starter:
    """Starts the client and its thread, once in each process, and again if the thread has failed.

    The client lives as long as this object. It goes by the process id and has no lock, because some servers
    fork without the hooks of Python.
    """

    def __init__(self, seeds: Iterable[str], options: BlockingOptions) -> None:
        self._threads: dict[int, ClientThread] = {}
        if "on_dead_letter" in options:
            raise TypeError("connect_blocking() takes no on_dead_letter, because its send() raises")
        self._seeds = _kept(seeds)
        self._options = cast("BlockingOptions", {name: _kept(value) for name, value in options.items()})
        self._latest = Client(self._seeds, **self._options)
        self.types: list[Callable[[Client], None]] = []
        """What `register_type` was given, for the client of a child."""
        self._is_used = self._is_closed = False

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing():  # the globals of modules may be gone
            return
        for thread in [thread for thread in self._threads.copy().values() if thread.is_open]:
            thread.stop()
            text = f"the blocking client of {self._seeds} was not closed; create one for the whole program"
            warnings.warn(text, ResourceWarning, stacklevel=2)

    @property
    def client(self) -> Client:
        """That of this process."""
        return self.thread().client if self._is_used and not self._is_closed else self._latest

    def thread(self) -> ClientThread:
        """The thread of this process."""
        if (thread := self._threads.get(os.getpid())) is not None:
            return thread
        if self._is_closed:
            raise SystemStoppedError("this client is closed; nothing was done")
        pid = os.getpid()
        new = ClientThread(
            self._renewed() if self._is_used else self._latest, partial(self._threads.pop, pid, None)
        )
        self._is_used = True
        thread = self._threads.setdefault(pid, new)  # another caller may be faster
        self._latest = thread.client
        if self.is_closed():
            thread.stop()
        return thread

    def _renewed(self) -> Client:
        client = Client(self._seeds, **self._options)
        for register in self.types:
            register(client)
        for kind in list(parts_of(self._latest).actors.known):
            parts_of(client).actors.add(kind)
        return client

    def is_closed(self) -> bool:
        """Another thread may change the answer at any time."""
        return self._is_closed

    def close(self) -> None:
        self._is_closed = True
        if (thread := self._threads.get(os.getpid())) is not None:
            thread.close()


class BlockingRef[M]:
    """Like `ReplicatedRef`, but the calls block. It also works in a forked child."""

    __slots__ = ("_starter", "address")

    address: str
    """See `ActorRef.address`."""

    def __init__(self, starter: _Starter, address: str) -> None:
        """Not for users."""
        self._starter = starter
        self.address = address

    @property
    def actor_ref(self) -> ReplicatedRef[M]:
        """The ref to put into a message."""
        return self._of(self._starter.thread().client)

    def _of(self, client: Client) -> ReplicatedRef[Any]:
        return parts_of(client).replicas.ref(self.address)

    def send(self, msg: M, *, timeout: float | None = 5.0, idempotency_key: str | None = None) -> None:
        """Returns when the message has taken effect. It is `ask` without the reply, and raises like that."""
        try:
            self.ask(msg, timeout=timeout, idempotency_key=idempotency_key)
        except CastyError as error:
            if error.effect != "yes":  # else only the reply is lost
                raise

    @overload
    def ask[R](
        self, msg: Question[M, R], *, timeout: float | None = 5.0, idempotency_key: str | None = None
    ) -> R: ...
    @overload
    def ask(
        self, msg: Question[M, Any], *, timeout: float | None = 5.0, idempotency_key: str | None = None
    ) -> object: ...
    @overload
    def ask(self, msg: M, *, timeout: float | None = 5.0, idempotency_key: str | None = None) -> Any: ...
    def ask(self, msg: Any, *, timeout: float | None = 5.0, idempotency_key: str | None = None) -> Any:
        """See `ReplicatedRef.ask`, also for the errors."""
        try:
            return self._starter.thread().wait(
                lambda client: self._of(client).ask(msg, timeout=timeout, idempotency_key=idempotency_key),
                checked_timeout(timeout),
            )
        except NoAnswerError as late:
            if late.has_begun:
                raise AskTimeoutError(f"the message for {self.address} may take effect: {late}") from None
            raise NotSentError(f"the message for {self.address} was not handled: {late}") from None

    def observe[R](self, query: QueryOf[M, R]) -> Generator[R]:
        """See `ReplicatedRef.observe`."""
        thread = self._starter.thread()
        return _items(self._starter, thread, self._of(thread.client).observe(query))

    def __repr__(self) -> str:
        return f"<BlockingRef {self.address}>"


class BlockingClient:
    """Like `Client`, but the calls block: see `connect_blocking`.

    Each call ends at most half a second after its timeout. Ctrl-C ends a call like a cancellation: its
    message may take effect all the same.
    """

    def __init__(self, seeds: Iterable[str], **options: Unpack[BlockingOptions]) -> None:
        self._starter = _Starter(seeds, options)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """See `Client.close`. It concerns only this process."""
        self._starter.close()

    @property
    def leader_id(self) -> str | None:
        """See `Client.leader_id`."""
        return self._starter.client.leader_id

    def wait_ready(self, timeout: float | None = None) -> None:
        """See `Client.wait_ready`."""
        self._starter.thread().wait(lambda client: client.wait_ready(timeout), checked_timeout(timeout))

    def register_type[T](
        self,
        cls: type[T],
        name: str | None = None,
        *,
        encode: Callable[[T], object] | None = None,
        decode: Callable[[Any], T] | None = None,
    ) -> None:
        """See `Client.register_type`."""
        self._starter.client.register_type(cls, name, encode=encode, decode=decode)
        self._starter.types.append(lambda client: client.register_type(cls, name, encode=encode, decode=decode))

    @overload
    def ref(self, name: str, actor: None = None) -> BlockingRef[Any]: ...
    @overload
    def ref[T](self, name: str, actor: Callable[..., ReplicatedActor[T]]) -> BlockingRef[T]: ...
    def ref(self, name: str, actor: Callable[..., ReplicatedActor[Any]] | None = None) -> BlockingRef[Any]:
        """See `Client.ref`."""
        return self.blocking(self._starter.client.ref(name, actor))

    def blocking[T](self, ref: ActorRef[T]) -> BlockingRef[T]:
        """The blocking form of a ref that came in a reply. Raises TypeError for that of an ordinary actor."""
        if not isinstance(ref, ReplicatedRef):
            raise TypeError(f"a light client reaches only replicated actors, not {ref}")
        return BlockingRef(self._starter, ref.address)

    def keys(self, name: str, *, prefix: str = "", timeout: float = 5.0) -> Generator[str]:
        """See `Client.keys`."""
        thread = self._starter.thread()
        return _items(self._starter, thread, thread.client.keys(name, prefix=prefix, timeout=timeout), timeout)

    def changes[R](self, name: str, query: Query[R], *, after: str | None = None) -> Generator[Change[R]]:
        """See `Client.changes`."""
        thread = self._starter.thread()
        return _items(self._starter, thread, thread.client.changes(name, query, after=after))

    def lease(
        self, name: str, *, duration: float = 10.0, timeout: float | None = None
    ) -> AbstractContextManager[Lease]:
        """A lease, for a `with` block. See `Client.lease`.

        The block is not interrupted if the lease is lost. It checks `lease.is_held`, or passes `lease.token`
        on. If the lease is not held at the end of the block, and the block has not raised, LeaseLostError
        follows.
        """
        return _hold(self._starter, name, duration, checked_timeout(timeout))


class _Holder:
    """Keeps a lease in a task, from `take` until `block` is released."""

    def __init__(self, name: str, duration: float, timeout: float | None) -> None:
        self.block = threading.Lock()
        """The caller has it during the block. A signal may skip each line of Python, but not its release."""
        self._left = asyncio.Event()
        self._name = name
        self._duration = duration
        self._timeout = timeout

    async def take(self, client: Client) -> Lease:
        self._granted: asyncio.Future[Lease] = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self._hold(client))
        try:
            return await self._granted
        except asyncio.CancelledError:
            self._task.cancel()
            raise

    async def _hold(self, client: Client) -> None:
        try:
            async with client.lease(self._name, duration=self._duration, timeout=self._timeout) as lease:
                resolve(self._granted, lease)
                try:
                    await self._wait_for_block()
                except asyncio.CancelledError:  # the lease is lost, but the block may go on
                    await self._wait_for_block()
                    raise
        except Exception as error:  # after the grant, `is_held` tells the block
            fail(self._granted, error)

    async def _wait_for_block(self) -> None:
        while self.block.locked():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._left.wait(), CHECK_SECONDS)

    async def wait_for_release(self, client: Client) -> None:
        self._left.set()
        await asyncio.wait([self._task])
        await parts_of(client).leases.wait_for_release(self._granted.result())


@contextlib.contextmanager
def _hold(starter: _Starter, name: str, duration: float, timeout: float | None) -> Generator[Lease]:
    thread, holder, lease = starter.thread(), _Holder(name, duration, timeout), None
    try:
        with holder.block:
            yield (lease := thread.wait(holder.take, timeout))
            is_held = lease.is_held
    finally:
        if lease is not None and thread.is_open:  # the process may end next, and others would wait long
            with contextlib.suppress(RuntimeError, SystemStoppedError, NoAnswerError):
                thread.wait(holder.wait_for_release, DRAIN_SECONDS)
    if not is_held:
        raise LeaseLostError(f"the lease {name!r} has ended before its block")


def _items[T](
    owner: _Starter, thread: ClientThread, source: AsyncGenerator[T], timeout: float | None = None
) -> Generator[T]:
    """The items of an iterator. Between two of them it holds only the `owner`, so it needs no closing."""
    while True:
        try:
            item = thread.wait(lambda client: anext(source), timeout)
        except StopAsyncIteration:
            return
        except NoAnswerError as late:
            raise NotExecutedError(str(late)) from None
        yield item


def _kept(items: Any) -> Any:
    """The items of an iterator, so that they can be read again. Other values stay, for their errors."""
    return list(items) if hasattr(items, "__next__") else items
