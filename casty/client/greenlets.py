"""Runs an asyncio event loop in one greenlet, and hides that loop from all other greenlets.

gevent turns threads into greenlets. Using a native thread instead would not help: gevent's patched sockets
and locks would create a second hub, and a forked child crashes when it frees that hub.
"""

import asyncio
import contextlib
import os
import selectors
import sys
import threading
from collections.abc import Callable, Generator
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakSet

from casty.runtime.host import running_loop


class _State(NamedTuple):
    """The state that asyncio keeps per native thread."""

    loop: asyncio.AbstractEventLoop | None = None
    generator_hooks: tuple[Any, Any] = (None, None)


def _exchange(state: _State) -> _State:
    before = _State(running_loop(), sys.get_asyncgen_hooks())
    asyncio._set_running_loop(state.loop)  # pyright: ignore[reportPrivateUsage] (it is for event loops)  # noqa: TID251
    sys.set_asyncgen_hooks(*state.generator_hooks)  # noqa: TID251
    return before


class _GreenLoop:
    """Installs an event loop only while its greenlet is running. `enter` and `leave` are idempotent."""

    def __init__(self, greenlet: Any) -> None:
        self._greenlet = greenlet
        self._loop: asyncio.AbstractEventLoop | None = None
        self._inner: _State | None = None
        self._outer = _exchange(_State())
        self._pid = os.getpid()

    def enter(self) -> None:
        if self._inner is not None and running_loop() is not self._loop:
            self._outer = _exchange(self._inner)
        self._inner = None

    def leave(self) -> None:
        if self._loop is not None and running_loop() is self._loop:
            self._inner = _exchange(self._outer)

    def end(self) -> None:
        _exchange(self._outer)

    def create(self) -> asyncio.AbstractEventLoop:
        wait = self._wait

        class Selector(selectors.DefaultSelector):  # gevent may replace the base after this module's import
            def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
                return wait(self, partial(super().select, timeout))

        self._loop = asyncio.SelectorEventLoop(Selector())
        return self._loop

    def _wait[T](self, selector: selectors.BaseSelector, select: Callable[[], T]) -> T:
        """Call `select` with the event loop hidden from other greenlets.

        A trace function covers other switches, such as a blocking log handler. It is reinstalled here
        because greenlet removes it if a signal handler raises inside it.
        """
        hub = self._greenlet.getcurrent().parent
        previous = self._greenlet.gettrace()
        if previous is None or hub not in _traced_hubs:
            _traced_hubs.add(hub)
            self._greenlet.settrace(partial(_on_switch, previous))
        self.leave()
        try:
            events = select()
            if os.getpid() != self._pid:  # a greenlet survives a fork, but the connections are the parent's
                selector.close()
                self.leave()
                threading.Event().wait()
            return events
        finally:
            self.enter()


_loops: dict[object, _GreenLoop] = {}
"""The event loop of each greenlet that runs one."""
_traced_hubs: WeakSet[object] = WeakSet()


def _on_switch(previous: Callable[..., object] | None, event: str, greenlets: tuple[object, object]) -> None:
    origin, target = greenlets
    if origin in _loops:
        _loops[origin].leave()
    if target in _loops:
        _loops[target].enter()
    if previous is not None:
        previous(event, greenlets)


@contextlib.contextmanager
def loop_factory() -> Generator[Callable[[], asyncio.AbstractEventLoop]]:
    """Yield an event loop factory for the current thread or greenlet. Run the loop inside the block."""
    greenlet: Any = sys.modules.get("greenlet")
    if greenlet is None or (current := greenlet.getcurrent()).parent is None:
        yield asyncio.new_event_loop
        return
    green = _loops[current] = _GreenLoop(greenlet)
    try:
        yield green.create
    finally:
        del _loops[current]
        green.end()
