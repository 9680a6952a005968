"""An event loop in a greenlet, as gevent makes of each thread, that no other greenlet notices.

A real thread is no way out. It would use the sockets and locks of gevent, and so a second hub; and a forked
child crashes when it frees that hub.
"""

from __future__ import annotations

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


class _State(NamedTuple):
    """What asyncio keeps for each real thread."""

    loop: asyncio.AbstractEventLoop | None = None
    generator_hooks: tuple[Any, Any] = (None, None)


_saved: dict[object, _State] = {}
"""For each greenlet of a client: its state while it waits, and that of the others while it runs."""
_traced_hubs: WeakSet[object] = WeakSet()


@contextlib.contextmanager
def loop_factory() -> Generator[Callable[[], asyncio.AbstractEventLoop]]:
    """Gives what creates the event loop for the present thread. The loop must run in the block."""
    greenlet: Any = sys.modules.get("greenlet")
    if greenlet is None or (current := greenlet.getcurrent()).parent is None:
        yield asyncio.new_event_loop
        return
    if current.parent not in _traced_hubs:
        _traced_hubs.add(current.parent)
        greenlet.settrace(partial(_note_switch, greenlet.gettrace()))
    _saved[current] = _exchange(_State())
    try:
        yield _new_loop
    finally:
        _exchange(_saved.pop(current))


def _note_switch(previous: Callable[..., object] | None, event: str, greenlets: tuple[object, object]) -> None:
    """A client's greenlet may wait anywhere, also in a handler of the log. So each switch counts."""
    for each in greenlets:
        if each in _saved:
            _saved[each] = _exchange(_saved[each])
    if previous is not None:
        previous(event, greenlets)


def _exchange(state: _State) -> _State:
    before = _State(asyncio._get_running_loop(), sys.get_asyncgen_hooks())  # pyright: ignore[reportPrivateUsage]
    asyncio._set_running_loop(state.loop)  # pyright: ignore[reportPrivateUsage] (both are for event loops)
    sys.set_asyncgen_hooks(*state.generator_hooks)
    return before


def _new_loop() -> asyncio.AbstractEventLoop:
    """A greenlet survives a fork. There this loop stops for ever, before it uses a connection of the parent."""
    pid = os.getpid()

    class Selector(selectors.DefaultSelector):  # gevent may replace the base after the import of this module
        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            events = super().select(timeout)
            if os.getpid() != pid:
                self.close()
                threading.Event().wait()
            return events

    return asyncio.SelectorEventLoop(Selector())
