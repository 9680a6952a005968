"""The exit statuses of the `casty` commands (spec/launch.md, casty/docs/operations/monitor.md)."""

from typing import Final

EXIT_REFUSED: Final = 1
EXIT_USAGE: Final = 64
EXIT_UNREACHABLE: Final = 69
EXIT_APPLICATION: Final = 70
EXIT_DISK: Final = 74
EXIT_UNCERTAIN: Final = 75
EXIT_CONFIG: Final = 78
EXIT_UNSUPPORTED: Final = 127
EXIT_INTERRUPTED: Final = 130
