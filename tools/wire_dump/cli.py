"""The `wire-dump` command."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Final

from conformance.console import is_lost, program
from wire_dump.arguments import EXIT_INTERRUPTED, EXIT_IO, EXIT_NO_INPUT, EXIT_USAGE, parse
from wire_dump.errors import SourceError, UsageError
from wire_dump.terminal import complain

_MODULES: Final = {"decode": "codec", "encode": "codec", "follow": "show"}
"""The module in `wire_dump.commands` for each command that is not in a module of its own name."""


@program
def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return its exit status."""
    parsed = parse(sys.argv[1:] if arguments is None else arguments)
    # A command loads only the modules that it needs.
    module = import_module(f"wire_dump.commands.{_MODULES.get(parsed.command, parsed.command)}")
    run: Callable[[argparse.Namespace], int] = getattr(module, parsed.command)
    try:
        return run(parsed)
    except SourceError as error:
        complain(f"wire-dump: {error}")
        return EXIT_NO_INPUT
    except UsageError as error:
        complain(f"wire-dump: {error}")
        return EXIT_USAGE
    except OSError as error:
        if is_lost(error):
            raise
        where = f"{error.filename}: " if error.filename else ""
        complain(f"wire-dump: {where}{error.strerror or error}")
        return EXIT_IO
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED


if __name__ == "__main__":
    sys.exit(main())
