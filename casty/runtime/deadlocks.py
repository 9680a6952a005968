"""Finds deadlocks: follows a waiting task to the actor that it asks or sends to, and on.

A task records its wait with `note_wait`, just before it suspends in `ask` or for room in a full mailbox. An ask
that is answered at once records nothing.
"""

from __future__ import annotations

import asyncio
import inspect
from typing import Any, Protocol
from weakref import WeakValueDictionary

type AnyTask = asyncio.Task[Any]


class Worker(Protocol):
    """The part of a cell that this module needs."""

    task: AnyTask | None


class Wait(asyncio.Future[Any]):
    """A future that only one actor can complete."""

    __slots__ = ("actor",)

    actor: Worker

    @property
    def is_blocked(self) -> bool:
        """Whether it still depends on the task of the actor."""
        return not self.done()


_waits: WeakValueDictionary[int, Wait] = WeakValueDictionary()
"""The latest wait of each task, by the task's `id`. An entry keeps neither the task nor the future alive."""


def note_wait(wait: Wait, actor: Worker) -> None:
    """Records that the current task waits for the actor until `wait` is done."""
    wait.actor = actor
    _waits[id(asyncio.current_task())] = wait


def awaited_by(task: AnyTask) -> list[AnyTask]:
    """The task, then the task of the actor that it waits for, and so on.

    It waits for an answer, or for room in the mailbox. An actor that is busy with another message counts,
    because its answer comes later. An actor that has handled the message and will reply later does not count,
    because any task may send that reply. Waits through `gather` or another task are not found.
    """
    found: list[AnyTask] = []
    waiting: AnyTask | None = task
    while waiting is not None and waiting not in found:
        found.append(waiting)
        wait = _waits.get(id(waiting))
        waiting = wait.actor.task if wait is not None and wait.is_blocked else None
    return found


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
