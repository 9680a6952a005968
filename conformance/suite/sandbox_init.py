"""The sandbox's init process. Reads a case from stdin, prints its outcome, and exits on EOF."""

from __future__ import annotations

import json
import os
import sys
import threading

from conformance.cases import load
from conformance.settings import Settings
from conformance.suite.runner import run_here


def _end_with_input() -> None:
    os.read(0, 1)
    os._exit(1)


if __name__ == "__main__":
    given = json.loads(sys.stdin.readline())
    threading.Thread(target=_end_with_input, daemon=True).start()
    found = run_here(load()[given["case"]], Settings.from_dict(given["settings"]), given["repeat"])
    sys.stdout.write(json.dumps(found.as_dict()))
