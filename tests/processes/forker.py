"""A node that forks when it reads a line of input.

The arguments are a key of `FORK_METHODS`, a port and a data directory. The program prints
`READY {"listen": …}` and then `CHILD pid`. The child sleeps until it is killed.
"""

import asyncio
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor

from casty import DistributedActorSystem
from casty.cli.node.services import offer

POOLS: list[ProcessPoolExecutor] = []
"""Keeps the pools alive until the process is killed."""


def by_os() -> int:
    child = os.fork()
    if child == 0:
        while True:
            signal.pause()
    return child


def by_multiprocessing() -> int:
    process = multiprocessing.get_context("fork").Process(target=signal.pause)
    process.start()
    assert process.pid is not None
    return process.pid


def by_pool() -> int:
    pool = ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("fork"))
    POOLS.append(pool)
    child = pool.submit(os.getpid).result()
    pool.submit(signal.pause)  # An idle worker would notice that its parent has died.
    return child


def by_subprocess() -> int:
    """Start a subprocess that inherits every inheritable file descriptor, and return its process id."""
    code = "import signal; signal.pause()"
    return subprocess.Popen([sys.executable, "-c", code], close_fds=False).pid


def by_subprocess_with_preexec_fn() -> int:
    code = "import signal; signal.pause()"
    return subprocess.Popen([sys.executable, "-c", code], close_fds=False, preexec_fn=int).pid


def with_no_descriptor_left() -> int:
    """Fork with all file descriptors in use, so that the child cannot open any. Return its process id."""
    import resource  # Windows lacks it, but must be able to collect the tests that import this module.

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, hard))
    taken: list[int] = []
    try:
        while True:
            taken.append(os.dup(0))
    except OSError:
        child = by_os()
    for descriptor in taken:
        os.close(descriptor)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    return child


FORK_METHODS: dict[str, Callable[[], int]] = {
    "os": by_os,
    "thread": by_os,
    "multiprocessing": by_multiprocessing,
    "pool": by_pool,
    "subprocess": by_subprocess,
    "preparing": by_subprocess_with_preexec_fn,
    "full": with_no_descriptor_left,
}


async def serve(method: str, port: int, folder: str) -> None:
    system = DistributedActorSystem(
        "127.0.0.1",
        port,
        expected_cluster_size=1,
        node_id="n1",
        persistence_dir=folder,
        heartbeat_interval=0.03,
        election_timeout=0.1,
    )
    async with system:
        await offer(system)
        print("READY", json.dumps({"listen": str(system.listen)}), flush=True)
        if method != "thread":
            await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)
            print("CHILD", FORK_METHODS[method](), flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    method = sys.argv[1]
    number = int(sys.argv[2])
    directory = sys.argv[3]
    if method == "thread":  # One thread runs the node, and another forks.
        threading.Thread(target=lambda: asyncio.run(serve(method, number, directory)), daemon=True).start()
        sys.stdin.readline()
        print("CHILD", FORK_METHODS[method](), flush=True)
        threading.Event().wait()
    else:
        asyncio.run(serve(method, number, directory))
