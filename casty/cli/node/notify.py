"""Report the state of a node or worker to systemd through sd_notify(3), if `NOTIFY_SOCKET` is set."""

import asyncio
import os
import socket
import sys
from collections.abc import Callable
from typing import NoReturn

from casty.base.logs import logger_of
from casty.cluster.probe import NodeHealth

logger = logger_of(__name__)


def notify(text: str) -> None:
    """Send a notification to systemd without blocking. Failures are only logged."""
    path = os.environ.get("NOTIFY_SOCKET")
    if sys.platform != "win32" and path:
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.setblocking(False)
                sender.sendto(text.encode(errors="replace"), f"\0{path[1:]}" if path[0] == "@" else path)
        except OSError as error:
            logger.debug("could not notify systemd at %s of %r: %s", path, text, error)


async def report_to_systemd(health: Callable[[], NodeHealth], must_wait: Callable[[float], bool]) -> NoReturn:
    """Report startup to systemd, then the process's health until canceled, and finally shutdown.

    READY is delayed while `must_wait(elapsed_seconds)` is true. The start timeout is extended meanwhile,
    because systemd would otherwise kill a node that is already voting.
    """
    time = asyncio.get_running_loop().time
    began = time()
    has_started = False
    watchdog = os.environ.get("WATCHDOG_USEC", "")
    seconds = 1.0
    if watchdog.isdecimal() and int(watchdog):
        seconds = min(1.0, int(watchdog) / 2e6)
    try:
        while True:
            if not has_started:
                has_started = not must_wait(time() - began)
                if has_started:
                    notify("READY=1")
                else:
                    notify("EXTEND_TIMEOUT_USEC=60000000")
            now = health()
            reason = " ".join(now.reason.split())
            state = "STATUS=ready" if now.is_ready else f"STATUS=not ready: {reason}"
            if now.is_live:
                notify(f"{state}\nWATCHDOG=1")
            else:
                notify(state)
            await asyncio.sleep(seconds)
    finally:
        notify("STOPPING=1")
