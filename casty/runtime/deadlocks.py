"""Finds deadlocks: follows a waiting task to the actor that it asks or sends to, and on.

A task records its wait with `note_wait`, just before it suspends: in `ask`, for room in a full mailbox, and for
the start or the end of an actor. An ask that is answered at once records nothing.

Any of these waits may be the one that closes a circle. So each looks for one, and ends a wait for room in it.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Protocol
from weakref import WeakValueDictionary

type AnyTask = asyncio.Task[Any]


class Worker(Protocol):
    """The part of a cell that this module needs."""

    task: AnyTask | None


@dataclass(slots=True)
class Subtask:
    """A task that does a part of the caller's work."""

    task: AnyTask | None


class Wait(asyncio.Future[Any]):
    """A future that only one actor can complete."""

    __slots__ = ("actor",)

    actor: Worker

    @property
    def is_blocked(self) -> bool:
        """Whether it still depends on the task of the actor."""
        return not self.done()


class Room(Wait):
    """The wait of a sender for room in a mailbox. The result names the actors of a circle, or is empty."""

    __slots__ = ()

    async def wait(self, owner: Worker) -> list[str]:
        _rooms.add(id(self))
        try:
            note_wait(self, owner)
            circle: list[str] = await self
            return circle
        finally:
            _rooms.discard(id(self))


_rooms: set[int] = set()
"""The `id` of each wait for room. While there is none, no wait looks for a circle."""

_waits: WeakValueDictionary[int, Wait] = WeakValueDictionary()
"""The latest wait of each task, by the task's `id`. An entry keeps neither the task nor the future alive."""


def note_wait(wait: Wait, actor: Worker) -> None:
    """Records that the current task waits for the actor until `wait` is done."""
    wait.actor = actor
    task = asyncio.current_task()
    _waits[id(task)] = wait
    if _rooms and task is not None:
        _break_circle(task)


@contextmanager
def waiting_for(actor: Worker) -> Generator[None]:
    """Records that the current task waits for the actor until the end of the block."""
    wait = Wait()
    note_wait(wait, actor)
    try:
        yield
    finally:
        wait.cancel()


def _break_circle(task: AnyTask) -> None:
    """If the task waits for itself through others, lets the first sender among them continue."""
    circle = awaited_by(task)
    if _next_of(circle[-1]) is not task:
        return
    for after, sender in enumerate(circle, 1):
        room = _waits.get(id(sender))
        if isinstance(room, Room):
            room.set_result(list(dict.fromkeys(each.get_name() for each in circle[after:] + circle[:after])))
            return


def _next_of(task: AnyTask) -> AnyTask | None:
    wait = _waits.get(id(task))
    return wait.actor.task if wait is not None and wait.is_blocked else None


def awaited_by(task: AnyTask) -> list[AnyTask]:
    """The task, then the task of the actor that it waits for, and so on.

    An actor that is busy with another message counts, because its answer comes later. An actor that has handled
    the message and will reply later does not count, because any task may send that reply. Waits through
    `gather` or another task of the user are not found.
    """
    found: dict[AnyTask, None] = {}
    waiting: AnyTask | None = task
    while waiting is not None and waiting not in found:
        found[waiting] = None
        waiting = _next_of(waiting)
    return list(found)


async def circle_to_caller(task: AnyTask) -> list[AnyTask]:
    """The tasks from this one to the calling one, if each waits for the next. Otherwise an empty list.

    The task then waits for something that only the calling task can give.
    """
    here = asyncio.current_task()
    while here is not None:
        found = awaited_by(task)
        if here in found:
            return found[: found.index(here) + 1]
        if not _is_running(found[-1]):
            return []
        # The last task is in the middle of a step that runs the caller. It records its wait in that step.
        await asyncio.sleep(0)
    return []


def _is_running(task: AnyTask) -> bool:
    coroutine = task.get_coro()
    return inspect.iscoroutine(coroutine) and coroutine.cr_running
