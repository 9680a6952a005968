"""A replicated actor's handler cannot suspend, even without touching the event loop."""

import asyncio
from asyncio import current_task

import pytest

from casty.runtime.no_await import run_without_await


async def test_a_handler_that_yields_is_closed_before_the_loop_is_restored() -> None:
    loop = asyncio.get_running_loop()
    saw_loop: list[bool] = []

    async def receive() -> None:
        try:
            await asyncio.sleep(0)
        finally:
            saw_loop.append(asyncio.get_running_loop() is loop)

    with pytest.raises(RuntimeError, match="must not wait"):
        run_without_await(receive())
    assert saw_loop == [False]
    assert asyncio.get_running_loop() is loop


async def test_a_handler_that_returns_a_future_is_rejected() -> None:
    with pytest.raises(TypeError, match="must be async, but returned Future"):
        run_without_await(asyncio.Future[None]())


async def test_an_attribute_named_current_task_does_not_change_a_handlers_error() -> None:
    class Robot:
        current_task = "fly"

        async def receive(self) -> None:
            raise asyncio.InvalidStateError(self.current_task)

    with pytest.raises(asyncio.InvalidStateError):
        run_without_await(Robot().receive())


async def test_code_that_fails_without_a_current_task_is_told_not_to_wait() -> None:
    async def through_the_module() -> None:
        raise LookupError(asyncio.current_task())

    async def through_an_imported_name() -> None:
        raise LookupError(current_task())

    for receive in (through_the_module, through_an_imported_name):
        with pytest.raises(RuntimeError, match="must not wait"):
            run_without_await(receive())
