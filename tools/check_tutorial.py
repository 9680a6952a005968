#!/usr/bin/env python3
"""Runs the tutorial's commands with the `python` and `casty` of one environment, and checks their output.

The only changes to the page are free ports and a faster counting loop. Any node may be the leader.
"""

from __future__ import annotations

import os
import re
import shlex
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

from casty.cli.console import program

PAGE = Path(__file__).resolve().parent.parent / "casty" / "docs" / "tutorial.md"
FILE = re.compile(r"<!-- file: (\S+) -->\n```python\n(.*?)```", re.DOTALL)
STEP = re.compile(r"^([$>]) (.*)\n((?:(?![$>] |```).*\n)*)", re.MULTILINE)
SECONDS = 200.0
"""The generous time limit for the whole tutorial, after which all its processes are killed."""


def free_ports() -> Iterator[int]:
    """Yield ports that each start a run of three free ports, below the system's ephemeral range."""
    for first in Random().sample(range(10_000, 30_000, 3), 100):
        with ExitStack() as stack:
            try:
                for port in range(first, first + 3):
                    stack.enter_context(socket.create_server(("127.0.0.1", port)))
            except OSError:
                continue
        yield first


def expect(process: subprocess.Popen[str], wanted: list[str], *, is_exact: bool) -> None:
    """Read a process's output until the `wanted` lines have appeared in order, ignoring node ids and URL ports.

    Other lines may come between them unless `is_exact` is true. Raise AssertionError on a mismatch.
    """
    assert process.stdout is not None
    for line in wanted:
        pattern = re.sub(r"\bn\d\b|(?<=:)\d+(?=/)", r"\\w+", re.escape(line))
        seen = list[str]()
        while not re.fullmatch(pattern, (got := process.stdout.readline()).rstrip("\n")):
            seen.append(got)
            if is_exact or not got:
                raise AssertionError(f"{process.args!r}: expected {line!r}, got {''.join(seen)!r}")


def kill_all(processes: list[subprocess.Popen[str]]) -> None:
    for process in processes:
        process.kill()


def follow(programs: Path, folder: Path) -> None:
    """Run the tutorial in `folder` with the executables in `programs`. Raise AssertionError if any output
    differs.
    """
    ports = free_ports()
    port = next(ports)
    http = next(ports)
    page = PAGE.read_text(encoding="utf-8")
    page = re.sub(r":800(\d)", lambda found: f":{port + int(found[1]) - 1}", page)
    page = page.replace("sleep(0.2)", "sleep(0.02)").replace(
        "--persistence-dir", f"--port {port} --http {http} --persistence-dir"
    )
    for name, code in FILE.findall(page):
        (folder / name).write_text(code, encoding="utf-8")
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    processes: list[subprocess.Popen[str]] = []
    with ExitStack() as stack:
        timer = threading.Timer(SECONDS, kill_all, [processes])
        timer.start()
        stack.callback(timer.cancel)
        cluster = None
        counting = None
        rest = list[str]()
        for prompt, line, output in STEP.findall(page):
            wanted = output.splitlines()
            if prompt == ">":
                assert cluster is not None and cluster.stdin is not None and counting is not None
                if line == "quit":
                    expect(counting, rest, is_exact=True)
                    rest = []
                print(line, file=cluster.stdin, flush=True)
                expect(cluster, wanted, is_exact=False)
                assert line != "quit" or cluster.wait() == 0
                continue
            name, *words = shlex.split(line)
            is_cluster = words[0] == "dev"
            pipe = subprocess.PIPE
            process = subprocess.Popen(
                [programs / name, *words],
                cwd=folder,
                env=environment,
                stdin=pipe,
                stdout=pipe,
                encoding="utf-8",
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.terminate)
            if "…" in wanted:  # the command keeps running during the next steps
                counting = process
                at = wanted.index("…")
                rest = [str(number) for number in range(at + 1, int(wanted[-1]) + 1)]
                wanted = wanted[:at]
            expect(process, wanted, is_exact=not is_cluster)
            cluster = process if is_cluster else cluster
        assert cluster is not None, "the tutorial never starts a cluster"


@program
def main() -> int:
    """Check the tutorial. An optional argument names the directory with `python` and `casty`."""
    with tempfile.TemporaryDirectory() as folder:
        follow(Path(sys.argv[1]) if sys.argv[1:] else Path(sys.executable).parent, Path(folder))
    return 0


if __name__ == "__main__":
    sys.exit(main())
