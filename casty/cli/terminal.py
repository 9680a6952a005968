"""Creates the rich console on which the commands draw tables, progress bars and live views.

Neither the library nor `casty node` may import this module, because it imports rich.
"""

import errno
import os
from typing import TextIO, override

from rich.console import Console

from casty.cli.console import is_coloured, is_live
from casty.cli.output import width_of


class _Console(Console):
    @override
    def on_broken_pipe(self) -> None:
        # rich would exit with status 1. `casty.cli.console.program` decides what a lost reader means.
        raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))


def open_console(stream: TextIO) -> Console:
    """Return a console that writes to `stream` and never interprets strings as markup or emoji codes.

    The console moves the cursor only on a terminal other than `TERM=dumb`, and uses styles only if `NO_COLOR`
    is also unset. It does not remove escape sequences from strings, so pass untrusted text through
    `casty.base.text.printable` first.
    """
    return _Console(
        file=stream,
        width=width_of(stream),
        force_terminal=is_live(stream),
        force_interactive=is_live(stream),
        force_jupyter=False,
        legacy_windows=False,  # `program` has enabled escape sequences
        color_system="standard" if is_coloured(stream=stream) else None,
        markup=False,
        emoji=False,
        highlight=False,
    )
