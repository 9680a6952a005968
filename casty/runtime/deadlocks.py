"""Finds deadlocks: follows a waiting task to the actor that it asks or sends to, and on.

Asks record nothing, because they are frequent and this question is rare. Instead, this module follows the
suspended coroutines of the task (`cr_await`) until it finds `LocalRef._ask`, or the wait for room in a full
mailbox.
"""

from __future__ import annotations

import asyncio
import inspect
from types import CoroutineType
from typing import Any, Protocol

type AnyTask = asyncio.Task[Any]

_ASK = "LocalRef._ask"
_SEND = "BoundedMailbox.wait_for_room"


class Worker(Protocol):
    """The part of a cell that this module needs."""

    task: AnyTask | None


def awaited_by(task: AnyTask) -> list[AnyTask]:
    """The task, then the task of the actor that it waits for, and so on.

    It waits for an answer, or for room in the mailbox. An actor that is busy with another message counts,
    because its answer comes later. An actor that has handled
    the message and will reply later does not count, because any task may send that reply. Waits through
    `gather` or another task are not found.
    """
    found: list[AnyTask] = []
    waiting: AnyTask | None = task
    while waiting is not None and waiting not in found:
        found.append(waiting)
        actor = _actor_that_delays(waiting)
        waiting = actor.task if actor is not None else None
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
        # The last task is in the middle of a step that runs the caller. Its wait is visible after that step.
        await asyncio.sleep(0)
    return []


def _actor_that_delays(task: AnyTask) -> Worker | None:
    """The actor that the task asks, or in whose mailbox it wants room; None if it waits for something else."""
    coroutine = _coroutine_of(task) if not _is_running(task) else None
    while coroutine is not None and coroutine.cr_code.co_qualname not in (_ASK, _SEND):
        inner = coroutine.cr_await
        coroutine = inner if inspect.iscoroutine(inner) else None
    if coroutine is None:
        return None
    names = inspect.getcoroutinelocals(coroutine)
    if coroutine.cr_code.co_qualname == _SEND:
        room = names.get("room")
        return names["owner"] if room is not None and not room.done() else None
    ask, cell = names.get("ask"), names.get("cell")
    return cell if ask is not None and not ask.done() and ask.progress != "handled without a reply" else None


def _is_running(task: AnyTask) -> bool:
    coroutine = _coroutine_of(task)
    return coroutine is not None and coroutine.cr_running


def _coroutine_of(task: AnyTask) -> CoroutineType[Any, Any, Any] | None:
    coroutine = task.get_coro()
    return coroutine if inspect.iscoroutine(coroutine) else None
