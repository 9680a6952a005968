"""`connect_blocking` and `BlockingClient`: a light client for programs without an event loop.

How it works. Each process that uses it gets a `Client` of its own, in a thread with an event loop. Each call is
passed to that thread, and waits for the result.

What must never happen:

- a forked child uses the session, the leases or the event loop of its parent;
- a lease is given back while its block still runs. Blocking code cannot be cancelled.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import contextlib
import os
import sys
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterable
from contextlib import AbstractContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, Unpack, cast, overload
from weakref import WeakSet

from casty.actor import ActorRef
from casty.client.client import Client, ClientOptions, parts_of
from casty.errors import LeaseLostError, SystemStoppedError
from casty.replicated.actor import Query, ReplicatedActor, ReplicatedRef
from casty.replicated.changes.items import Change
from casty.replicated.leases import Lease

if TYPE_CHECKING:
    from casty.actor import Question
    from casty.replicated.actor import QueryOf

CLOSE_SECONDS: Final = 5.0
"""How long `close` and the exit of the interpreter wait at most."""

_starters: WeakSet[_Starter] = WeakSet()
_threads: set[_Thread] = set()
"""Those of this process that run."""
_inherited: list[_Thread] = []
"""Those of the parent. They are never freed, because their finalizers would change the parent's event loop."""


def connect_blocking(seeds: Iterable[str], **options: Unpack[ClientOptions]) -> BlockingClient:
    """Like `connect`, for Django, Flask, scripts and notebooks: the calls block.

    Create one for the whole program, for example at import. All threads may share it. After a fork, each
    process has its own connection and session, and is another holder of leases. The exit of the interpreter
    closes it. `on_dead_letter` and `interceptor` run in its thread, and must not call it.
    """
    return BlockingClient(seeds, **options)


class _Thread:
    """Runs one `Client`."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.loop = asyncio.new_event_loop()
        self._lock = threading.RLock()
        """Reentrant, because a signal handler may close the client."""
        self._is_open = True
        self._closing = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="casty-client", daemon=True)
        self._thread.start()
        _threads.add(self)
        if (util := sys.modules.get("multiprocessing.util")) is not None:  # its children skip `atexit`
            util.Finalize(None, _close_all, exitpriority=0)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        await self._closing.wait()
        await self.client.close()
        if calls := asyncio.all_tasks() - {asyncio.current_task()}:  # they are about to raise their own errors
            await asyncio.wait(calls, timeout=0.1)

    def begin[T](self, call: Callable[[Client], Awaitable[T]]) -> concurrent.futures.Future[T]:
        """Starts a call in the event loop, with the caller's context variables."""

        async def run() -> T:
            return await call(self.client)

        if threading.current_thread() is self._thread:
            raise RuntimeError("on_dead_letter and the interceptor must not call their blocking client")
        if self in _inherited:
            raise RuntimeError("this call began before the fork, so it belongs to the parent process")
        coroutine = run()
        with self._lock, contextlib.suppress(RuntimeError):  # the loop is closed
            if self._is_open:
                return asyncio.run_coroutine_threadsafe(coroutine, self.loop)
        coroutine.close()
        raise SystemStoppedError("this client is closed; nothing was done")

    def wait[T](self, call: Callable[[Client], Awaitable[T]]) -> T:
        """The result of a call. A KeyboardInterrupt cancels it."""
        future = self.begin(call)
        try:
            return future.result()
        except concurrent.futures.CancelledError:
            raise SystemStoppedError("this client was closed during the call").with_effect("maybe") from None
        finally:
            future.cancel()

    def close(self) -> None:
        with self._lock, contextlib.suppress(RuntimeError):  # a hook has ended the loop with SystemExit
            if self._is_open:
                self._is_open = False
                self.loop.call_soon_threadsafe(self._closing.set)
        if threading.current_thread() is not self._thread:
            self._thread.join(CLOSE_SECONDS)
        _threads.discard(self)


class _Starter:
    """Starts the client and its thread, once in each process."""

    def __init__(self, seeds: Iterable[str], options: ClientOptions) -> None:
        self._seeds = _kept(seeds)
        self._options = cast("ClientOptions", {name: _kept(value) for name, value in options.items()})
        self.client = Client(self._seeds, **self._options)
        self.types: list[Callable[[Client], None]] = []
        """What `register_type` was given, for the client of a child."""
        self._thread: _Thread | None = None
        self._lock = threading.RLock()
        self._is_closed = False
        _starters.add(self)

    def thread(self) -> _Thread:
        """The thread of this process."""
        if (thread := self._thread) is not None:
            return thread
        with self._lock:
            if self._is_closed:
                raise SystemStoppedError("this client is closed; nothing was done")
            self._thread = self._thread or _Thread(self.client)
            return self._thread

    def renew(self) -> None:
        """Begins anew in a forked child."""
        self._lock = threading.RLock()
        if self._thread is not None:
            actors = parts_of(self.client).actors
            self._thread, self.client = None, Client(self._seeds, **self._options)
            for register in self.types:
                register(self.client)
            for kind in actors.known:
                parts_of(self.client).actors.add(kind)

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
        if self._thread is not None:
            self._thread.close()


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

    def send(self, msg: M, *, idempotency_key: str | None = None) -> None:
        """See `ReplicatedRef.send`. It returns before the message has arrived."""
        self._starter.thread().wait(lambda client: self._of(client).send(msg, idempotency_key=idempotency_key))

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
        return self._starter.thread().wait(
            lambda client: self._of(client).ask(msg, timeout=timeout, idempotency_key=idempotency_key)
        )

    def observe[R](self, query: QueryOf[M, R]) -> Generator[R]:
        """See `ReplicatedRef.observe`."""
        thread = self._starter.thread()
        return _items(thread, self._of(thread.client).observe(query))

    def __repr__(self) -> str:
        return f"<BlockingRef {self.address}>"


class BlockingClient:
    """Like `Client`, but the calls block: see `connect_blocking`.

    Ctrl-C ends a call like a cancellation: its message may take effect all the same.
    """

    def __init__(self, seeds: Iterable[str], **options: Unpack[ClientOptions]) -> None:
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

    @property
    def dead_letter_count(self) -> int:
        """See `Client.dead_letter_count`."""
        return self._starter.client.dead_letter_count

    def wait_ready(self, timeout: float | None = None) -> None:
        """See `Client.wait_ready`."""
        self._starter.thread().wait(lambda client: client.wait_ready(timeout))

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
        return _items(thread, thread.client.keys(name, prefix=prefix, timeout=timeout))

    def changes[R](self, name: str, query: Query[R], *, after: str | None = None) -> Generator[Change[R]]:
        """See `Client.changes`."""
        thread = self._starter.thread()
        return _items(thread, thread.client.changes(name, query, after=after))

    def lease(
        self, name: str, *, duration: float = 10.0, timeout: float | None = None
    ) -> AbstractContextManager[Lease]:
        """A lease, for a `with` block. See `Client.lease`.

        The block is not interrupted if the lease is lost. It checks `lease.is_held`, or passes `lease.token`
        on. If the lease is not held at the end of the block, and the block has not raised, LeaseLostError
        follows.
        """
        return _hold(
            self._starter.thread(), lambda client: client.lease(name, duration=duration, timeout=timeout)
        )


@contextlib.contextmanager
def _hold(
    thread: _Thread, lease_of: Callable[[Client], contextlib.AbstractAsyncContextManager[Lease]]
) -> Generator[Lease]:
    granted: concurrent.futures.Future[Lease] = concurrent.futures.Future()
    left = asyncio.Event()

    async def hold(client: Client) -> None:
        async with lease_of(client) as lease:
            granted.set_result(lease)
            try:
                await left.wait()
            except asyncio.CancelledError:  # the lease is lost, but the block may go on
                await left.wait()
                raise

    holder = thread.begin(hold)
    try:
        both: list[concurrent.futures.Future[Any]] = [granted, holder]
        concurrent.futures.wait(both, return_when="FIRST_COMPLETED")
        if not granted.done():
            raise _error_of(holder) or SystemStoppedError("this client was closed during the call")
        yield granted.result()
        is_held = granted.result().is_held
    finally:
        with contextlib.suppress(RuntimeError, SystemStoppedError):  # after a fork, or after the end
            if not granted.done():
                holder.cancel()
            thread.begin(lambda client: _set(left))
    if not is_held:
        raise LeaseLostError(f"the lease {granted.result().name!r} has ended before its block")


async def _set(event: asyncio.Event) -> None:
    event.set()


def _error_of(future: concurrent.futures.Future[Any]) -> BaseException | None:
    return None if future.cancelled() else future.exception()


def _items[T](thread: _Thread, source: AsyncGenerator[T]) -> Generator[T]:
    """The items of an iterator. It holds nothing between two of them, so it needs no closing."""
    while True:
        try:
            yield thread.wait(lambda client: anext(source))
        except StopAsyncIteration:
            return


def _kept(items: Any) -> Any:
    """The items of an iterator, so that they can be read again. Other values stay, for their errors."""
    return list(items) if hasattr(items, "__next__") else items


def _after_fork() -> None:
    for thread in _threads:
        parts_of(thread.client).leases.disown()
    _inherited.extend(_threads)
    _threads.clear()
    for starter in _starters:
        starter.renew()


@atexit.register
def _close_all() -> None:
    for thread in list(_threads):
        thread.close()


os.register_at_fork(after_in_child=_after_fork)
