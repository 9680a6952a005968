"""Hosts other than servers. The argument is `jupyter`, `django` or a `multiprocessing` start method."""

import asyncio
import multiprocessing
import sys

lazy from jupyter_client.manager import KernelManager

from stress.hosts import calls
lazy from stress.hosts.web_guide import check_views


def in_pool(method: str) -> None:
    while not calls.is_over():
        with multiprocessing.get_context(method).Pool(2) as pool:  # exiting kills the workers
            pool.starmap(calls.visit, [()] * 4)


def in_kernel() -> None:
    manager = KernelManager(transport="ipc", ip="kernel")
    manager.start_kernel()
    kernel = manager.client()
    kernel.start_channels()
    kernel.wait_for_ready()
    while not calls.is_over():
        kernel.execute_interactive("from stress.hosts import calls\ncalls.visit()")  # prints errors
    kernel.stop_channels()
    manager.shutdown_kernel()


def after_web_guide() -> None:
    asyncio.run(check_views())
    while not calls.is_over():
        calls.visit()


if __name__ == "__main__":
    if sys.argv[1] == "jupyter":
        in_kernel()
    elif sys.argv[1] == "django":
        after_web_guide()
    else:
        in_pool(sys.argv[1])
