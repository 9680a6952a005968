"""What the processes of `casty node` and `casty worker` share: their log, and how they are told to end."""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import itertools
import logging
import os
import sys
import time
from collections.abc import Callable, Coroutine
from typing import Any

from casty.base.logs import logger_of
from casty.cli.node import event_loop, signals
from casty.cli.node.application import is_inside_setup
from casty.cli.node.settings import Settings
from casty.cluster.loop_watchdog import end_process

logger = logger_of(__name__)

TOLD_SECONDS = 3.0
"""A blocked event loop has so long to hear of a signal."""


def start_logging(settings: Settings) -> None:
    """Logs to standard error, unless the program has a handler already."""
    if not logging.root.handlers:
        logging.basicConfig(stream=sys.stderr, level="INFO", format="%(asctime)s %(levelname)s %(message)s")
        logging.getLogger("casty").setLevel(settings.log_level.upper())


def run(life: Coroutine[Any, Any, None], settings: Settings, ended: Callable[[], object]) -> None:
    """Runs `life`, and cancels it when the process is told to end. That may also happen while it starts.

    It calls `ended` afterwards, while a further signal still has no effect.
    """
    event_loop.run(_serve(life, settings, ended), settings.event_loop)


async def _serve(life: Coroutine[Any, Any, None], settings: Settings, ended: Callable[[], object]) -> None:
    told = asyncio.Event()
    signal_numbers = itertools.count(1)
    loop = asyncio.get_running_loop()
    logger.info("the event loop is that of %s", event_loop.name_of(loop))

    def hear() -> None:
        if is_inside_setup():
            os._exit(0)  # the loop may never run again, and nothing has started
        loop.call_soon_threadsafe(told.set)
        if next(signal_numbers) == 1:
            _thread.start_new_thread(end_unless_told, ())  # `threading` takes locks that this thread may hold

    def end_unless_told() -> None:
        for _ in range(10):  # so a pause of the process counts only as one step
            time.sleep(TOLD_SECONDS / 10)
        if not told.is_set():
            end_process(f"the event loop has not run for {TOLD_SECONDS:g} s after the signal", 0)

    with signals.heard(hear):  # asyncio's own handler would end the loop too early
        if settings.exit_on_eof:
            _watch_standard_input(loop, told)
        living = asyncio.create_task(life)
        hearing = asyncio.create_task(told.wait())
        await asyncio.wait([living, hearing], return_when=asyncio.FIRST_COMPLETED)
        hearing.cancel()
        living.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await living
        ended()


def _watch_standard_input(loop: asyncio.AbstractEventLoop, told: asyncio.Event) -> None:
    """Ends the process when its standard input ends, so that it does not outlive a launcher that was killed."""
    try:
        descriptor = sys.stdin.fileno()
        loop.add_reader(descriptor, _read, descriptor, loop, told)
    except (AttributeError, OSError, ValueError):  # closed, or a file, which ends at once
        told.set()


def _read(descriptor: int, loop: asyncio.AbstractEventLoop, told: asyncio.Event) -> None:
    try:
        more = os.read(descriptor, 4096)
    except BlockingIOError:
        return
    except OSError:
        more = b""
    if not more:
        loop.remove_reader(descriptor)
        told.set()
