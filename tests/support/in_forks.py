"""Runs many programs of the project in forks of one interpreter, which has imported what they need.

A program starts in a tenth of the time. Its standard streams and its locale are those of a real process: the
interpreter has opened and read them itself.
"""

from __future__ import annotations

import gc
import json
import os
import runpy
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path

from conformance.case import load
from tests.support import ROOT

STREAMS = ("stdin", "stdout", "stderr")


def run_in_forks(
    commands: Sequence[Sequence[str | bytes]], environment: Mapping[str, str]
) -> list[subprocess.CompletedProcess[bytes]]:
    """Runs `python -m module …` and `python script …`, one after the other, without standard input."""
    with tempfile.TemporaryDirectory() as name:
        results = Path(name)
        words = [[os.fsdecode(word) for word in command] for command in commands]
        (results / "commands").write_text(json.dumps(words), encoding="ascii")
        subprocess.run(
            [sys.executable, "-m", "tests.support.in_forks", name],
            env=environment,
            cwd=ROOT,
            check=True,
            timeout=200,
        )
        return [
            subprocess.CompletedProcess(
                command,
                int((results / f"{number}.status").read_text(encoding="ascii")),
                (results / f"{number}.stdout").read_bytes(),
                (results / f"{number}.stderr").read_bytes(),
            )
            for number, command in enumerate(commands)
        ]


def fork_for_each(results: Path) -> list[str]:
    """Returns in each fork, with what that is to run; ends the process that forks after the last one."""
    commands: list[list[str]] = json.loads((results / "commands").read_text(encoding="ascii"))
    for number, (_, *command) in enumerate(commands):
        fork = os.fork()
        if not fork:
            (results / f"{number}.stdin").touch()
            for descriptor, name in enumerate(STREAMS):
                file = os.open(results / f"{number}.{name}", os.O_RDWR | os.O_CREAT)
                os.dup2(file, descriptor)
                os.close(file)
            return [os.fsdecode(word.encode("utf-8", "surrogateescape")) for word in command]
        status = os.waitstatus_to_exitcode(os.waitpid(fork, 0)[1])
        (results / f"{number}.status").write_text(str(status), encoding="ascii")
    sys.exit()


if __name__ == "__main__":
    for module in ("casty.cluster.system", "conformance.cli", "wire_dump.commands.show"):
        import_module(module)
    load()
    gc.freeze()  # no fork need look through all of this at its end
    sys.argv[:] = fork_for_each(Path(sys.argv[1]))
    try:
        if sys.argv[0] == "-m":
            del sys.argv[0]
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        else:
            sys.path[0] = str(Path(sys.argv[0]).parent)
            runpy.run_path(sys.argv[0], run_name="__main__")
    except SystemExit as end:
        if not isinstance(end.code, int):
            raise
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(end.code)  # to free all that was imported takes as long as the program
