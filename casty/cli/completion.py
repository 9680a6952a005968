"""Shell completion for the `casty` command, which needs the extra `completion`.

The script that `casty completion SHELL` prints makes the shell run `casty` whenever the user presses Tab,
with the command line in environment variables. argcomplete then answers from the argument parser.
"""

import argparse
import os
from importlib.util import find_spec
from typing import Final

lazy from argcomplete import autocomplete
lazy from argcomplete.shell_integration import shellcode

from casty.cli.exit_status import EXIT_UNSUPPORTED
from casty.cli.output import warn

SHELLS: Final = ("bash", "zsh", "fish")


def print_script(shell: str) -> int:
    """Print the script that enables completion in one of `SHELLS`, and return the exit status."""
    if find_spec("argcomplete") is None:
        warn("casty completion needs the package argcomplete: pip install argcomplete")
        return EXIT_UNSUPPORTED
    print(shellcode(["casty"], shell=shell))
    return 0


def complete_if_requested(parser: argparse.ArgumentParser) -> None:
    """If a shell started this process to complete a command line, send it the candidates and exit."""
    if "_ARGCOMPLETE" not in os.environ:
        return
    if find_spec("argcomplete") is None:  # the shell has switched to another virtual environment
        parser.exit(EXIT_UNSUPPORTED)
    autocomplete(parser, always_complete_options=False)
