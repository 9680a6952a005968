"""Runs the node inside the `casty dev --nodes 1` process, so that a debugger can step through actor code."""

import asyncio
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from casty.cli.arguments import parse
from casty.cli.dev.cluster import check_size
from casty.cli.node.application import load
from casty.cli.node.process import start_logging
from casty.cli.node.run import create_system, serve
from casty.cli.node.settings import settings_from
from casty.cluster.system import DistributedActorSystem


class InProcessNode:
    """A one-member cluster on the caller's event loop, without a time limit or a watchdog.

    Create it before the event loop starts: as under `casty node`, the application is imported outside a loop.

    Args:
        arguments: The `casty` command line that would start this node as a subprocess.

    Raises:
        ValueError: A setting or the name of the application is invalid.
        SetupError: Importing the application failed.
    """

    def __init__(self, arguments: Sequence[str]) -> None:
        settings = settings_from(parse(arguments), os.environ)
        assert settings.app is not None
        self._settings = replace(settings, seeds=(), transaction_timeout=0, log_format="text")
        # Subprocess nodes get unbuffered output from their environment.
        stdout: Any = sys.stdout
        if hasattr(stdout, "reconfigure"):  # an IDE may have replaced the stream
            stdout.reconfigure(line_buffering=True)
        start_logging(self._settings)
        self._app = load(settings.app, "system")
        self._system = create_system(self._settings, self._app.options)
        self._task: asyncio.Task[None] | None = None

    async def start(self, failed: Callable[[BaseException], None]) -> dict[str, Any]:
        """Start the node, wait until it is the leader, and return the fields of its READY line.

        Args:
            failed: Called with the error if the node fails, now or later. It should cancel a pending start.
        """

        def report(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                failed(error)

        ready: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()
        serving = serve(self._system, self._settings, self._app, self._wait_ready, ready.set_result)
        self._task = asyncio.create_task(serving)
        self._task.add_done_callback(report)
        return await asyncio.shield(ready)

    async def _wait_ready(self, system: DistributedActorSystem) -> None:
        check_size(len(system.members), 1)
        await system.wait_ready()

    async def stop(self) -> None:
        """Shut the node down gracefully."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
