"""Entry point for the `casty` command and `python -m casty`."""

import sys

from casty.cli.node import signals
lazy from casty.cli.main import main


def run() -> int:
    """Run the command line and return the exit status.

    For `casty node` and `casty worker`, install signal handlers first, because the imports take a while.
    """
    is_service = sys.argv[1:2] in (["node"], ["worker"])
    if is_service:
        signals.exit_on_signal()
    try:
        return main()
    finally:
        if is_service:
            signals.ignore()


if __name__ == "__main__":
    sys.exit(run())
