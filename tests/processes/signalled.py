"""Run `casty` and send it a signal at the point specified by the first three arguments."""

import os
import runpy
import signal
import sys
from typing import Any

number = signal.Signals[sys.argv[1]]
event = sys.argv[2]
word = sys.argv[3]
sent: list[bool] = []


def watch(name: str, arguments: tuple[Any, ...]) -> None:
    if not sent and name == event and word in repr(arguments):
        sent.append(True)
        os.write(2, b"SENT\n")
        os.kill(os.getpid(), number)


sys.argv = ["casty", *sys.argv[4:]]
sys.addaudithook(watch)
runpy.run_module("casty", run_name="__main__", alter_sys=True)
