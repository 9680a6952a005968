"""`ClientThread` runs a `Client` in an event loop of its own, and passes it the calls of blocking code.

Why a thread. A lease is renewed while its block runs. And a caller may get an exception at any line, from
Ctrl-C or from the time limit of its server; that must not strike the code of the protocol.

What must never happen: a caller depends on this thread for the end of its wait. The thread may hang, and a
forked child has none. So it holds nothing that a caller needs, and the caller watches its own clock and its
process id.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from functools import partial
from math import inf
from typing import Any, Final

from casty.client.client import Client, parts_of
from casty.client.greenlets import loop_factory
from casty.errors import SystemStoppedError
from casty.replicated.client.pending_sends import SEND_SECONDS
from casty.runtime.host import running_loop

GRACE_SECONDS: Final = 0.5
"""A caller waits so much longer than its timeout, because the client's own error says more."""

CHECK_SECONDS: Final = 1.0
"""So often a caller looks for a fork. Under gevent, a child has the waiting greenlets of its parent."""

CLOSE_SECONDS: Final = 5.0
"""How long the end of a client may take, beside the wait for open messages."""

type Work[T] = Callable[[Client], Awaitable[T]]

_running: set[ClientThread] = set()
"""A child never frees those of its parent, because their finalizers would change the parent's event loop."""


class NoAnswerError(TimeoutError):
    """The thread has not ended a call by its timeout, or has failed."""

    def __init__(self, seconds: float, has_begun: bool, failure: BaseException | None) -> None:
        what = "answered" if has_begun else "taken the call"
        why = (
            f"failed: {failure!r}" if failure else f"not {what} within {seconds:g} s; it is blocked or starved"
        )
        super().__init__(f"the client's thread has {why}")
        self.has_begun = has_begun


class _Call[T]:
    """What one caller waits for. Only the client's thread calls `wake`."""

    def __init__(self) -> None:
        self.outcome: tuple[T] | BaseException | None = None
        self.task: asyncio.Task[None] | None = None
        self._claims = iter([True])
        self._lock = threading.Lock()
        self._lock.acquire()

    def sleep(self, seconds: float) -> None:
        self._lock.acquire(timeout=seconds)

    def wake(self) -> None:
        if self._lock.locked():
            self._lock.release()

    def claim(self) -> bool:
        """True for the first that asks: the thread, which then begins the call, or the caller that gives up."""
        return next(self._claims, False)

    async def run(self, work: Work[T], client: Client) -> None:
        try:
            self.outcome = (await work(client),)
        except asyncio.CancelledError:
            self.outcome = _closed(has_begun=True)
        except BaseException as error:  # also the SystemExit of an interceptor belongs to the caller
            self.outcome = error
        self.wake()

    def cancel(self) -> None:
        if self.task is not None:
            self.task.cancel()


class ClientThread:
    """Belongs to the process that has created it. Any thread or greenlet may call it."""

    def __init__(self, client: Client, retire: Callable[[], object]) -> None:
        """The first call starts the thread. `retire` is called if later calls need another one."""
        self.client = client
        self._retire = retire
        self._failure: BaseException | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._posted = deque[tuple[Context, Callable[[], object]]]()
        self._pid = os.getpid()
        self._is_stopped = self._has_ended = False
        self._closing = asyncio.Event()
        self._calls: set[_Call[Any]] = set()
        self._thread: threading.Thread | None = None
        self._claims = iter([True])

    @property
    def is_open(self) -> bool:
        """Whether it takes calls of this process."""
        return not self._is_stopped and self._pid == os.getpid()

    def _run(self) -> None:
        """Each caller starts a thread until one runs, because a signal may interrupt a start at any line."""
        if not next(self._claims, False):
            return
        self._thread = threading.current_thread()
        _running.add(self)
        with contextlib.ExitStack() as stack:
            try:
                factory = stack.enter_context(loop_factory())
                runner = stack.enter_context(asyncio.Runner(loop_factory=factory))
                runner.run(self._serve(), context=Context())  # its timers keep no values of a caller
            except BaseException as error:
                self._failure = error
                if not isinstance(error, Exception):  # gevent passes Ctrl-C on to the main greenlet
                    raise
            finally:
                self._end()

    async def _serve(self) -> None:
        parts_of(self.client).check_loop()
        self._loop = asyncio.get_running_loop()
        self._run_posted()
        await self._closing.wait()
        await self.client.close()
        if tasks := [call.task for call in list(self._calls) if call.task is not None]:
            await asyncio.wait(tasks, timeout=0.1)  # they are about to raise their own errors

    def _end(self) -> None:
        if not self._is_stopped:
            self._retire()
        self._is_stopped = self._has_ended = True
        for call in list(self._calls):
            call.wake()
        _running.discard(self)

    def post(self, callback: Callable[[], object]) -> None:
        """Runs the function in the thread, with the caller's context variables, unless the thread has ended."""
        if self._pid == os.getpid() and not self._has_ended:
            self._posted.append((copy_context(), callback))
            if self._loop is not None:
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    self._loop.call_soon_threadsafe(self._run_posted)

    def _run_posted(self) -> None:
        for _ in range(len(self._posted)):
            context, callback = self._posted.popleft()
            context.run(callback)

    @property
    def _is_current(self) -> bool:
        return self._loop is not None and running_loop() is self._loop

    def wait[T](self, work: Work[T], timeout: float | None) -> T:
        """The result of the work. `timeout` is that of the work itself. An exception in the caller cancels it.

        Raises NoAnswerError, SystemStoppedError, and RuntimeError in the thread itself and in a forked child.
        """
        if self._is_current:
            raise RuntimeError(
                "an interceptor or a finalizer must not call the client, because it runs in its thread"
            )
        call, seconds = _Call[T](), inf if timeout is None else timeout
        try:
            if self.is_open:
                self._await(call, partial(self._begin, call, work), seconds + GRACE_SECONDS)
        finally:
            has_begun = not call.claim()
            if (outcome := call.outcome) is None and has_begun:
                self.post(call.cancel)
        if isinstance(outcome, tuple):
            return outcome[0]
        if outcome is None and self._pid != os.getpid():
            raise RuntimeError("this call began before the fork, so it belongs to the parent process")
        try:
            if outcome is not None:
                raise outcome
            if self._is_stopped and self._failure is None:
                raise _closed(has_begun=has_begun)
            raise NoAnswerError(seconds, has_begun, self._failure)
        finally:
            call.outcome = outcome = None  # a cycle with the traceback would keep the client

    def _await(self, call: _Call[Any], callback: Callable[[], object], seconds: float) -> None:
        """Posts the callback, and waits for the outcome of the call or for the end of the thread."""
        deadline = time.monotonic() + seconds
        try:
            self._calls.add(call)
            self.post(callback)
            if self._thread is None:
                threading.Thread(target=self._run, name="casty-client", daemon=True).start()
            while call.outcome is None and not self._has_ended and self._pid == os.getpid():
                if (left := deadline - time.monotonic()) <= 0:
                    break
                call.sleep(min(left, CHECK_SECONDS))
        finally:
            self._calls.discard(call)

    def _begin[T](self, call: _Call[T], work: Work[T]) -> None:
        if self.is_open and call.claim():
            call.task = asyncio.Task(call.run(work, self.client), loop=self._loop, eager_start=True)

    def stop(self) -> None:
        """Begins to close the client. A finalizer or a signal handler may call this."""
        self._is_stopped = True
        self.post(self._closing.set)

    def close(self, seconds: float = SEND_SECONDS + CLOSE_SECONDS) -> None:
        """Closes the client, and waits at most so long for the end of the thread."""
        self.stop()
        if self._pid == os.getpid() and not self._is_current:
            self._await(_Call(), self._closing.set, seconds)
            if self._has_ended and self._thread is not None:
                self._thread.join(CHECK_SECONDS)

    def close_at_exit(self) -> None:
        """Waits for no open call. A later handler of `atexit` gets another thread."""
        if self.is_open:
            self._retire()
        for call in list(self._calls):
            self.post(call.cancel)
        self.close(CLOSE_SECONDS)


def _closed(*, has_begun: bool) -> SystemStoppedError:
    if has_begun:
        return SystemStoppedError("this client was closed during the call").with_effect("maybe")
    return SystemStoppedError("this client is closed; nothing was done")


@atexit.register
def _close_all() -> None:
    """Ends the sessions, which would otherwise stay for an hour. No message depends on this."""
    for thread in list(_running):
        thread.close_at_exit()
