"""Standard stream handling shared by `casty`, `conformance`, `wire-dump` and the project's scripts.

An output stream may have a limited encoding, be closed or full, or lose its reader. None of these should
crash a program with a traceback.

The library and the suite do not import each other, so `spec/generate.py` copies `casty/cli/console.py` to
`conformance/console.py`. This module must therefore import only the standard library.
"""

import codecs
import errno
import json
import os
import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, Final, TextIO

EXIT_IO: Final = 74

PLAIN: Final = {
    "→": "->",
    "←": "<-",
    "↳": "->",
    "↔": "<->",
    "…": "...",
    "–": "-",
    "—": "--",
    "─": "-",
    "│": "|",
    "├": "+",
    "└": "+",
    "┘": "+",
    "▶": ">",
    "▪": "*",
    "×": "x",
    "µ": "u",
    "·": ".",
    "•": "*",
    "●": "*",
    "○": "o",
    "✓": "+",
    "✗": "x",
    "«": "<<",
    "»": ">>",
    "≤": "<=",
    "≥": ">=",
    "≠": "!=",
    "“": '"',
    "”": '"',
    "„": '"',
    "‘": "'",
    "’": "'",
    "§": "section ",
    "±": "+/-",
    "█": "#",
    "▒": "=",
    "░": ".",
    "\N{NO-BREAK SPACE}": " ",
}
"""ASCII fallbacks for the non-ASCII characters that the programs print."""
_LOST: Final = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO, errno.EBADF))


def program[**P](main: Callable[P, int]) -> Callable[P, int]:
    """Decorate a `main` function so that it tolerates broken standard streams.

    On a broken pipe, the program exits quietly with its own status or 0. On other write errors, it reports
    the error and exits with status 74.
    """

    @wraps(main)
    def run(*args: P.args, **kwargs: P.kwargs) -> int:
        _prepare()
        try:
            status = main(*args, **kwargs)
        except SystemExit as end:
            lost = _flush_output()
            if lost:
                raise SystemExit(lost) from end
            raise
        except OSError as error:
            if not is_lost(error):
                raise
            return _flush_output(error)
        return _flush_output() or status

    return run


def complain(text: str) -> None:
    """Print to standard error, ignoring write errors."""
    try:
        print(text, file=sys.stderr, flush=True)
    except OSError:
        _mute()


def is_lost(error: BaseException) -> bool:
    """Return whether the error came from a standard stream. Errors from other files carry a file name."""
    if isinstance(error, BrokenPipeError):
        return True
    return isinstance(error, OSError) and error.filename is None and error.errno in _LOST


def is_coloured(choice: str = "auto", stream: TextIO | None = None) -> bool:
    """Return whether to use color. "auto" enables it on a terminal unless NO_COLOR is set (no-color.org)."""
    return choice == "always" or (choice == "auto" and is_live(stream) and not os.environ.get("NO_COLOR"))


def is_live(stream: TextIO | None = None) -> bool:
    """Return whether the stream (stdout by default) is a terminal that supports escape sequences."""
    return (stream or sys.stdout).isatty() and os.environ.get("TERM") != "dumb"


def json_text(value: Any) -> str:
    """Format a value as one line of JSON, escaping what standard output cannot encode or safely show."""
    is_unicode = codecs.lookup(sys.stdout.encoding or "ascii").name.startswith("utf")
    text = json.dumps(value, ensure_ascii=not is_unicode)
    if not text.isprintable():  # JSON allows DEL and the C1 controls, which a terminal may interpret
        return json.dumps(value)
    return text


def argument(text: str) -> str:
    """Decode a command-line argument as UTF-8 in any locale, escaping invalid bytes."""
    try:
        return os.fsencode(text).decode("utf-8", "backslashreplace")
    except UnicodeEncodeError:
        return text


if sys.platform != "win32":
    import select

    def wait_readable(descriptor: int, *, timeout: float) -> bool:
        """Wait up to `timeout` seconds until a pipe has data or has ended, and return whether it does."""
        readable, _, _ = select.select([descriptor], [], [], timeout)
        return bool(readable)

else:  # pragma: no cover (measured on Linux; `.ci/wine` runs this branch)
    import ctypes  # noqa: TID251
    import io
    import msvcrt
    import stat
    import time
    from collections.abc import Buffer
    from ctypes.wintypes import DWORD, HANDLE  # noqa: TID251
    from typing import override

    _ENABLE_VIRTUAL_TERMINAL_PROCESSING: Final = 4
    _POLL_SECONDS_MIN: Final = 0.0005
    _POLL_SECONDS_MAX: Final = 0.05

    _kernel = ctypes.WinDLL("kernel32")

    def wait_readable(descriptor: int, *, timeout: float) -> bool:
        # `select` takes only sockets, so poll. The backoff keeps a busy pipe fast and a quiet one cheap.
        handle = HANDLE(msvcrt.get_osfhandle(descriptor))
        available = DWORD()
        deadline = time.perf_counter() + timeout
        delay = _POLL_SECONDS_MIN
        while _kernel.PeekNamedPipe(handle, None, 0, None, ctypes.byref(available), None):
            remaining = deadline - time.perf_counter()
            if available.value or remaining <= 0:
                return bool(available.value)
            time.sleep(min(delay, remaining))
            delay = min(2 * delay, _POLL_SECONDS_MAX)
        return True  # the pipe has ended, or this is not a pipe

    def _enable_escape_sequences(descriptor: int) -> None:
        """Make a classic console interpret escape sequences. Other kinds of output are left alone."""
        handle = HANDLE(msvcrt.get_osfhandle(descriptor))
        mode = DWORD()
        if _kernel.GetConsoleMode(handle, ctypes.byref(mode)):
            _kernel.SetConsoleMode(handle, mode.value | _ENABLE_VIRTUAL_TERMINAL_PROCESSING)

    class _PipeWriter(io.FileIO):
        """A pipe that raises BrokenPipeError when its reader has gone, which Windows reports as EINVAL."""

        @override
        def write(self, data: Buffer, /) -> int:
            try:
                return super().write(data)
            except OSError as error:
                if error.errno == errno.EINVAL:
                    raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None
                raise

    def _adapt_output(stream: io.TextIOWrapper) -> io.TextIOWrapper:
        """Return a stream for the same console, pipe or file that behaves as it would on POSIX."""
        _enable_escape_sequences(stream.fileno())
        if not stat.S_ISFIFO(os.fstat(stream.fileno()).st_mode):
            return stream
        stream.flush()
        pipe = _PipeWriter(stream.fileno(), "w", closefd=False)
        return io.TextIOWrapper(
            pipe if stream.write_through else io.BufferedWriter(pipe),
            stream.encoding,
            stream.errors,
            line_buffering=stream.line_buffering,
            write_through=stream.write_through,
        )


def _prepare() -> None:
    for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
        stream: Any = getattr(sys, name)
        if stream is None:
            setattr(sys, name, _open_null_stream(descriptor))
        elif descriptor and hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="casty.plain")
            if sys.platform == "win32" and stream is getattr(sys, f"__{name}__"):
                setattr(sys, name, _adapt_output(stream))


def _open_null_stream(descriptor: int) -> Any:
    """Open the null device in place of a standard stream that was closed at startup.

    Otherwise the next file opened would reuse the descriptor and receive the output of child processes.
    """
    opened = os.open(os.devnull, os.O_RDWR)
    os.set_inheritable(opened, opened == descriptor)
    return open(opened, "w" if descriptor else "r", encoding="utf-8", errors="casty.plain")


def _flush_output(failure: OSError | None = None) -> int:
    """Flush standard output. Return 74 on a write error other than a broken pipe, and 0 otherwise."""
    try:
        sys.stdout.flush()
    except OSError as error:
        failure = error
    _mute()
    if failure is None or isinstance(failure, BrokenPipeError):
        return 0
    complain(f"standard output cannot be written: {failure.strerror or failure}")
    return EXIT_IO


def _mute() -> None:
    """Redirect broken streams to the null device, so that the interpreter can exit cleanly."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            nothing = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nothing, stream.fileno())
            os.close(nothing)


def _in_ascii(error: UnicodeError) -> tuple[str, int]:
    """Replace unencodable characters with ASCII fallbacks or escape sequences."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    return "".join(map(_ascii_fallback, error.object[error.start : error.end])), error.end


def _ascii_fallback(character: str) -> str:
    if character in PLAIN:
        return PLAIN[character]
    number = ord(character)
    if 0xDC80 <= number <= 0xDCFF:  # a byte of a file name that is not text (PEP 383)
        return f"\\x{number - 0xDC00:02x}"
    return character.encode("ascii", "backslashreplace").decode("ascii")


codecs.register_error("casty.plain", _in_ascii)
