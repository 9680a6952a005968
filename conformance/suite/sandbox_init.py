"""The main program inside the sandbox that isolates one conformance case.

It reads the case's id and settings from stdin, runs the case, and prints its outcome as JSON. It exits at once
if stdin is closed, so that it cannot outlive the suite.
"""

import json
import os
import sys
import threading

from conformance.cases import load
from conformance.settings import Settings
from conformance.suite.runner import run_here


def _exit_on_eof() -> None:
    os.read(0, 1)
    os._exit(1)


if __name__ == "__main__":
    request = json.loads(sys.stdin.readline())
    threading.Thread(target=_exit_on_eof, daemon=True).start()
    outcome = run_here(load()[request["case"]], Settings.from_dict(request["settings"]), request["repeat"])
    sys.stdout.write(json.dumps(outcome.as_dict()))
