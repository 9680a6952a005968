#!/usr/bin/env python3
"""Runs the commands of both tutorials with the programs of one environment, and checks their output.

The only changes to the pages are free ports, process ids and a faster counting loop. Any node may lead.
"""

import os
import re
import shlex
import signal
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

DOCS = Path(__file__).resolve().parent.parent / "casty" / "docs"
FIRST_PAGE = DOCS / "tutorial.md"
SECOND_PAGE = DOCS / "replicated-tutorial.md"
FRAMES = re.compile(r"<!-- output: casty-wire-dump -->\n```text\n(.*?)```", re.DOTALL)
FILE = re.compile(r"<!-- file: (\S+) -->\n```python\n(.*?)```", re.DOTALL)
STEP = re.compile(r"^([$>]) (.*)\n((?:(?![$>] |```).*\n)*)", re.MULTILINE)
SECONDS = 200.0
"""The generous time limit for a whole tutorial, after which all its processes are killed."""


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


def expect(process: subprocess.Popen[str], wanted: list[str], *, is_exact: bool) -> str:
    """Read a process's output until the `wanted` lines have appeared in order, and return the last line.

    Node ids, process ids and the ports in URLs may differ. Other lines may come between the wanted ones unless
    `is_exact` is true. Raise AssertionError on a mismatch.
    """
    variable = r"\bn\d\b|(?<=:)\d+(?=/)|(?<=process\\ )\d+"
    patterns = [re.sub(variable, r"\\w+", re.escape(line)) for line in wanted]
    return expect_patterns(process, patterns, is_exact=is_exact)


def expect_patterns(process: subprocess.Popen[str], patterns: list[str], *, is_exact: bool) -> str:
    """Like `expect`, but with a regular expression for each line."""
    assert process.stdout is not None
    got = ""
    for pattern in patterns:
        seen = list[str]()
        while not re.fullmatch(pattern, (got := process.stdout.readline()).rstrip("\n")):
            seen.append(got)
            if is_exact or not got:
                raise AssertionError(f"{process.args!r}: expected {pattern!r}, got {''.join(seen)!r}")
    return got


class Terminals(ExitStack):
    """Saves a page's files in `folder`, and runs its commands there. Leaving the block stops them all."""

    def __init__(self, page: str, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._processes: list[subprocess.Popen[str]] = []
        for name, code in FILE.findall(page):
            (folder / name).write_text(code, encoding="utf-8")
        timer = threading.Timer(SECONDS, self._kill_all)
        timer.start()
        self.callback(timer.cancel)

    def start(self, program: Path, *arguments: str) -> subprocess.Popen[str]:
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        process = subprocess.Popen(
            [program, *arguments],
            cwd=self._folder,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            encoding="utf-8",
            # A background job inherits an ignored SIGINT, and could then not be stopped with Ctrl-C.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )
        self._processes.append(self.enter_context(process))
        self.callback(process.terminate)
        return process

    def _kill_all(self) -> None:
        for process in self._processes:
            process.kill()


def with_ports(page: str, first: int, shown_first: int) -> str:
    """Return a tutorial's text with free ports in place of the three consecutive ports that it shows.

    `shown_first` is the lowest port in the text, and `first` is the lowest of the three free ports.
    """
    for offset in range(3):
        page = re.sub(rf"\b{shown_first + offset}\b", str(first + offset), page)
    return page


def follow_first(programs: Path, wire_dump: Path, folder: Path) -> None:
    """Run the first tutorial in `folder`. Raise AssertionError if any output differs."""
    ports = free_ports()
    page = FIRST_PAGE.read_text(encoding="utf-8")
    page = with_ports(page, next(ports), 8001)
    page = with_ports(page, next(ports), 9001)
    members: dict[str, subprocess.Popen[str]] = {}
    real_names: dict[str, str] = {}  # on the page, n2 is the first leader
    relay = None
    with Terminals(page, folder) as terminals:
        for _, line, output in STEP.findall(page):
            wanted = output.splitlines()
            name, *words = (real_names.get(word, word) for word in shlex.split(line))
            if name == "kill":
                members.pop(real_names["n2"]).kill()
            elif name == "casty-wire-dump":
                for member in members.values():
                    member.send_signal(signal.SIGINT)
                assert [member.wait() for member in members.values()] == [0, 0, 0]
                real_names = {}
                relay = terminals.start(wire_dump, *words)
            elif words[0] == "member.py":
                members[words[1]] = terminals.start(programs / name, *words)
                ready = expect(members[words[1]], wanted, is_exact=True)
                if ready and not real_names:
                    leader = ready.split()[-2]
                    real_names = {"n2": leader, leader: "n2"}
            else:
                process = terminals.start(programs / name, *words)
                expect(process, wanted, is_exact=True)
                assert process.wait() == 0, f"{line} failed"
        assert relay is not None, "the tutorial never starts wire-dump"
        (frames,) = FRAMES.findall(page)
        # Times, terms, sizes and node ids all vary, and so does the padding of the time.
        patterns = [re.sub(r"(\\ )*\d+", r" *\\d+", re.escape(frame)) for frame in frames.splitlines()]
        expect_patterns(relay, patterns, is_exact=False)


def follow_second(programs: Path, folder: Path) -> None:
    """Run the commands of the tutorial on replicated actors, with `folder` as the working directory.

    Raise AssertionError if their output differs from what the page shows.
    """
    ports = free_ports()
    port = next(ports)
    http = next(ports)
    page = with_ports(SECOND_PAGE.read_text(encoding="utf-8"), port, 8001)
    page = page.replace("sleep(0.2)", "sleep(0.02)").replace(
        "--persistence-dir", f"--port {port} --http {http} --persistence-dir"
    )
    with Terminals(page, folder) as terminals:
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
            process = terminals.start(programs / name, *words)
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
    """Run the manual's two tutorials, and check that their commands print what the pages show.

    An optional command-line argument names the directory that contains `python` and Casty's commands, such as
    a virtual environment's `bin`. The default is the directory of the running Python.
    """
    programs = Path(sys.argv[1]) if sys.argv[1:] else Path(sys.executable).parent
    with tempfile.TemporaryDirectory() as first, tempfile.TemporaryDirectory() as second:
        follow_first(programs, programs / "casty-wire-dump", Path(first))
        follow_second(programs, Path(second))
    return 0


if __name__ == "__main__":
    sys.exit(main())
