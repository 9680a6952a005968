"""Checks that work grows in proportion to its size, by counting steps instead of timing them."""

import sys
from collections.abc import Awaitable, Callable
from types import FrameType
from typing import Any


async def work_of(operation: Awaitable[object]) -> int:
    """Return the number of lines of Python that this thread runs until `operation` has finished."""
    count = 0

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal count
        count += 1
        return trace

    def profile(frame: FrameType, event: str, function: Any) -> None:
        nonlocal count
        if event == "c_call" and function.__name__ == "remove_done_callback":
            count += len(function.__self__._callbacks or ())  # it compares each of them, in C

    tracer, profiler = sys.gettrace(), sys.getprofile()
    sys.settrace(trace)
    sys.setprofile(profile)
    try:
        await operation
    finally:
        sys.settrace(tracer)
        sys.setprofile(profiler)
    return count


async def assert_linear(work_at: Callable[[int], Awaitable[int]], size: int) -> None:
    """Assert that ten times the size takes little more than ten times the work."""
    small = await work_at(size)
    large = await work_at(10 * size)
    assert large <= 12 * small, f"ten times the size takes {large / small:.1f} times the work"
