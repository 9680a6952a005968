"""The `wire-dump` command."""

import argparse
import sys
from collections.abc import Callable, Sequence
from copy import copy
from importlib import import_module
from typing import Final

from conformance.console import is_lost, program
from wire_dump.arguments import EXIT_FOUND, EXIT_INTERRUPTED, EXIT_IO, EXIT_NO_INPUT, EXIT_USAGE, parse
from wire_dump.errors import SourceError, UsageError
from wire_dump.read.cases import group_inputs
from wire_dump.terminal import complain, print_lines

_MODULES: Final = {"decode": "codec", "encode": "codec", "follow": "show"}
"""The module in `wire_dump.commands` for each command that is not in a module of its own name."""

type _Command = Callable[[argparse.Namespace], int]


@program
def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return its exit status."""
    parsed = parse(sys.argv[1:] if arguments is None else arguments)
    # A command loads only the modules that it needs.
    module = import_module(f"wire_dump.commands.{_MODULES.get(parsed.command, parsed.command)}")
    run: _Command = getattr(module, parsed.command)
    try:
        if "files" in parsed:
            return _run_for_each_cluster(run, parsed)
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


def _run_for_each_cluster(run: _Command, parsed: argparse.Namespace) -> int:
    """Run a command once for each conformance case among its inputs, and once for any other files.

    Returns:
        The exit status: 1 if any run found a violation, and otherwise the highest status.
    """
    groups = group_inputs(parsed.files)
    if len(groups) > 1 and parsed.command in ("graph", "replay"):
        raise UsageError(
            f"{parsed.command} reads one cluster, but {groups[0][0]} and {groups[1][0]} record different ones; "
            "run it once for each"
        )
    statuses: list[int] = []
    for files in groups:
        if len(groups) > 1:
            _print_heading(files, parsed.output)
        # Each run gets a copy, because some commands change their options.
        options = copy(parsed)
        options.files = files
        statuses.append(run(options))
    return EXIT_FOUND if EXIT_FOUND in statuses else max(statuses)


def _print_heading(files: list[str], output: str) -> None:
    """Print the names of the files whose output follows."""
    heading = f"==> {' '.join(files)} <=="
    if output == "text":
        print_lines([heading])
    else:
        # On standard output, the heading would break the program that parses it.
        sys.stdout.flush()
        complain(heading)


if __name__ == "__main__":
    sys.exit(main())
