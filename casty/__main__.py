"""The entry point of the command `casty` and of `python -m casty`."""

from __future__ import annotations

import sys

from casty.cli.node import signals


def run() -> int:
    """Runs the command line and returns the exit status.

    For `casty node` and `casty worker`, signals work from here on, while the modules are still being imported.
    """
    is_service = sys.argv[1:2] in (["node"], ["worker"])
    if is_service:
        signals.exit_on_signal()
    try:
        from casty.cli.main import main

        return main()
    finally:
        if is_service:
            signals.ignore()


if __name__ == "__main__":
    sys.exit(run())
