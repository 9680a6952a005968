"""A task group for the concurrent steps of a case."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from conformance.outcome import ExpectationFailed


@asynccontextmanager
async def task_group() -> AsyncGenerator[asyncio.TaskGroup]:
    """Open an `asyncio.TaskGroup` whose failed expectations fail the case.

    A plain task group would wrap them in an `ExceptionGroup`, which counts as an error of the suite.

    Raises:
        ExpectationFailed: The block or a task raised it, and nothing else went wrong. This is the first one.
    """
    try:
        async with asyncio.TaskGroup() as group:
            yield group
    except ExceptionGroup as errors:
        if all(isinstance(error, ExpectationFailed) for error in errors.exceptions):
            raise errors.exceptions[0] from None
        raise
