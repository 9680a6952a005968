"""The entry point of the command `casty` and of `python -m casty`."""

from __future__ import annotations

import sys

from casty.cli.node import signals


def run() -> int:
    """Runs the command line and returns the exit status.

    For `casty node`, signals that end the node work from here on, while its modules are still being imported.
    """
    is_node = sys.argv[1:2] == ["node"]
    if is_node:
        signals.end_at_once()
    try:
        from casty.cli.main import main

        return main()
    finally:
        if is_node:
            signals.ignore()


if __name__ == "__main__":
    sys.exit(run())
