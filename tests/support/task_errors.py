"""A fixture that sees Casty's tasks as an error tracker such as Sentry does."""

import asyncio
import inspect
from collections.abc import Generator
from functools import partial
from traceback import walk_stack
from typing import Any

import pytest


@pytest.fixture
def no_task_errors() -> Generator[list[str]]:
    """Fail the test if a task that the library created ends with an exception, even one that is handled later.

    This covers the tasks that a task factory would see, on every event loop but uvloop. To fix a failure, catch
    the exception inside the task, or use `casty.base.futures.result_or_error`. A test that injects a bug into
    the library must clear the yielded list of errors.
    """
    errors: list[str] = []
    create_task = asyncio.BaseEventLoop.create_task

    def record_error(creator: str, task: asyncio.Task[Any]) -> None:
        if not task.cancelled() and isinstance(task.exception(), Exception):
            errors.append(f"a task of {creator} raised {task.exception()!r}")

    def create_watched_task(loop: asyncio.BaseEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = create_task(loop, work, **options)
        creator = _calling_module()
        if creator.startswith("casty.") and not creator.startswith("casty.testing."):
            task.add_done_callback(partial(record_error, creator))
        return task

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.BaseEventLoop, "create_task", create_watched_task)
        yield errors
    assert not errors, errors[0]


def _calling_module() -> str:
    """Return the name of the innermost module on the stack, apart from asyncio and this one."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in walk_stack(inspect.currentframe()))
    return next(module for module in modules if not module.startswith(("asyncio.", __name__)))
