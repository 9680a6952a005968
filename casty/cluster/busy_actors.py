"""Finds this node's ordinary and distributed actors that are slow or have a backlog (spec MONITOR-3).

A *handler* is one call of an actor's `receive`, or of a hook such as `on_start`. Reading the clock for every
message would slow each send, so the runtime does not record when a handler began. Instead, `BusyActors` looks
at the actors' tasks on the node's tick, and remembers when it first saw each handler's coroutine. An age is
therefore a lower bound.
"""

import asyncio
import heapq
import inspect
import linecache
from collections.abc import Iterable
from itertools import batched
from pathlib import PurePath
from types import CoroutineType, FrameType
from typing import Any, Final, TypedDict
from weakref import WeakKeyDictionary

from casty.base.addresses import is_reserved
from casty.base.exceptions import is_framework_frame
from casty.base.text import text_of, truncate_utf8
from casty.cluster.traffic import class_label
from casty.node.node import Node
from casty.runtime.cell import Cell
from casty.sharding.calls import public_address

RANKED_MAX: Final = 10
"""The length of each of the two rankings: the oldest handlers, and the fullest mailboxes."""

TEXT_BYTES_MAX: Final = 300
"""With texts of this size, both rankings fit in the smallest frame."""

SLICE_SIZE: Final = 5000
"""The number of actors that are visited in one tick, or in one loop iteration of a request."""

type Handler = CoroutineType[Any, Any, Any]


class BusyActor(TypedDict):
    """An actor that is running a handler or has queued messages."""

    actor: str
    actor_class: str
    seconds: float
    """How long ago the running handler was first seen."""
    queued: int
    message_class: str | None
    """None in a hook, and between two messages."""
    location: str | None
    """Where the handler is suspended, such as "chat.py:42 in Room.receive"."""
    code: str | None
    """The source of that line, if it is available."""


class BusyReport(TypedDict):
    """A node's count of busy actors, and those with the longest running handlers or the fullest mailboxes."""

    busy: int
    actors: list[BusyActor]


class BusyActors:
    """Observes how long the handlers of a node's actors have been running."""

    def __init__(self, node: Node) -> None:
        self._node = node
        # The keys are weak, because a coroutine that has not finished keeps its message and its actor alive.
        self._first_seen = WeakKeyDictionary[Handler, float]()
        self._unvisited: list[Cell] = []
        node.on_tick(self._visit_next_slice)

    def _visit_next_slice(self) -> None:
        self._unvisited = self._unvisited or list(self._node.registry.cells())
        self._record_handlers(self._unvisited[-SLICE_SIZE:])
        del self._unvisited[-SLICE_SIZE:]

    def _record_handlers(self, cells: Iterable[Cell]) -> None:
        now = self._node.loop.time()
        for cell in cells:
            if cell.task is not None and (handler := _handler_of(cell)) is not None:
                self._first_seen.setdefault(handler, now)

    def _age(self, cell: Cell, now: float) -> float:
        handler = _handler_of(cell)
        return 0.0 if handler is None else now - self._first_seen.get(handler, now)

    async def report(self) -> BusyReport:
        """Rank all actors, yielding to the event loop after each slice, and describe the leading ones."""
        count = 0
        oldest: list[Cell] = []
        fullest: list[Cell] = []
        for cells in batched(list(self._node.registry.cells()), SLICE_SIZE, strict=False):
            busy = [cell for cell in cells if cell.is_busy and not is_reserved(cell.ref.address)]
            count += len(busy)
            oldest = self._oldest(oldest + busy)
            fullest = heapq.nlargest(RANKED_MAX, fullest + busy, key=lambda cell: cell.queued)
            await asyncio.sleep(0)
        leading = dict.fromkeys([*oldest, *(cell for cell in fullest if cell.queued)])
        now = self._node.loop.time()  # read once, so that equally old handlers keep their order on the page
        return {"busy": count, "actors": [self._describe(cell, now) for cell in leading if cell.is_busy]}

    def _oldest(self, cells: Iterable[Cell]) -> list[Cell]:
        now = self._node.loop.time()
        return heapq.nlargest(RANKED_MAX, cells, key=lambda cell: self._age(cell, now))

    def _describe(self, cell: Cell, now: float) -> BusyActor:
        frames = _frames_of(cell)
        location = code = None
        if (frame := _awaiting_frame(frames, cell.kind)) is not None:
            path = frame.f_code.co_filename
            location = _clipped(f"{PurePath(path).name}:{frame.f_lineno} in {frame.f_code.co_qualname}")
            code = _clipped(linecache.getline(path, frame.f_lineno or 0).strip()) or None
        return {
            "actor": _clipped(public_address(cell.ref.address)),
            "actor_class": _clipped(class_label(cell.kind)),
            "seconds": round(self._age(cell, now), 3),
            "queued": cell.queued,
            "message_class": _message_class(frames),
            "location": location,
            "code": code,
        }


def _handler_of(cell: Cell) -> Handler | None:
    """Return the coroutine that the actor's task is awaiting. Each message has a new one."""
    if cell.task is None:
        return None
    awaited: object = getattr(cell.task.get_coro(), "cr_await", None)
    return awaited if inspect.iscoroutine(awaited) else None


def _frames_of(cell: Cell) -> list[FrameType]:
    """Return the frames of the actor's task, outermost first."""
    if cell.task is None:
        return []
    try:
        graph = asyncio.capture_call_graph(cell.task)
    except RecursionError:
        return []  # asyncio also follows the tasks that await this one, and in a deadlock they form a cycle
    return [] if graph is None else [entry.frame for entry in reversed(graph.call_stack)]


def _message_class(frames: list[FrameType]) -> str | None:
    """Return the class name of the message that `Cell._run` has passed to `receive`, if that is running."""
    match frames:
        # While `_run` awaits another method of the cell, such as a hook's, its variable holds an old message.
        case [run, handler, *_] if handler.f_globals is not run.f_globals and "message" in run.f_locals:
            message: object = run.f_locals["message"]
            return _clipped(type(message).__qualname__)
        case _:
            return None


def _awaiting_frame(frames: list[FrameType], kind: type) -> FrameType | None:
    """Choose the frame that says best what an actor of the class `kind` is waiting for.

    That is the innermost one in the actor's own package. Deeper frames belong to libraries, where every wait
    ends at the same few lines. If the handler is inherited from another package, it is the handler's own frame.
    """
    package = kind.__module__.partition(".")[0]
    foreign = [frame for frame in frames if not is_framework_frame(frame)]
    own = [frame for frame in foreign if text_of(frame.f_globals.get("__name__")).partition(".")[0] == package]
    return own[-1] if own else next(iter(foreign), None)


def _clipped(text: str) -> str:
    return truncate_utf8(text, TEXT_BYTES_MAX)
