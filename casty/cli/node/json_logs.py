"""`--log-format json`: writes standard error as one JSON object per line.

Log collectors parse each line separately, so text that bypasses `logging` is converted too: warnings,
uncaught exceptions, and whatever is written to `sys.stderr`. Output that goes straight to the file
descriptor, from C code or a subprocess, is left alone. Capturing it would take a pipe, which would lose the
last lines of a process that crashes.

This module needs the extra `json-logs`.
"""

import atexit
import io
import logging
import os
import sys
import threading
import traceback
from collections.abc import Buffer
from types import TracebackType
from typing import Final, TextIO, override

from pythonjsonlogger.json import JsonFormatter

from casty.base.logs import logger_of
from casty.cluster import loop_watchdog

PENDING_BYTES_MAX: Final = 65_536
"""How much text without a final newline is held back before it becomes a record anyway."""

_FORMATTER: Final = JsonFormatter(
    "%(timestamp)s %(levelname)s %(name)s %(message)s",
    rename_fields={"levelname": "level", "name": "logger"},
    timestamp=True,
)

logger = logger_of(__name__)


def install() -> None:
    """Convert the log and all other writes to `sys.stderr` to JSON, for the rest of the process's life."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_FORMATTER)
    for existing in list(logging.root.handlers):
        if getattr(existing, "stream", None) is sys.stderr:
            logging.root.removeHandler(existing)
    logging.root.addHandler(handler)
    logging.root.setLevel(logging.INFO)
    logging.captureWarnings(True)  # noqa: TID251
    sys.excepthook = _log_uncaught  # noqa: TID251
    threading.excepthook = _log_uncaught_in_thread  # noqa: TID251
    sys.unraisablehook = _log_unraisable  # noqa: TID251
    writer = _RecordWriter(sys.stderr, _FORMATTER)
    atexit.register(writer.end_record)  # noqa: TID251
    sys.stderr = io.TextIOWrapper(writer, encoding="utf-8", errors="backslashreplace", write_through=True)


class _RecordWriter(io.RawIOBase):
    """A binary stream that writes its text to another stream as log records.

    A write that ends with a newline ends a record, so one `print` of several lines is one record. The records
    do not pass through a log handler, because handlers report their own errors to this stream.
    """

    name = "<stderr>"

    def __init__(self, stream: TextIO, formatter: logging.Formatter) -> None:
        self._stream = stream
        self._formatter = formatter
        self._pending = bytearray()

    @override
    def writable(self) -> bool:
        return True

    @override
    def fileno(self) -> int:
        return self._stream.fileno()

    @override
    def write(self, data: Buffer, /) -> int:
        chunk = bytes(data)
        self._pending += chunk
        if chunk.endswith(b"\n") or len(self._pending) > PENDING_BYTES_MAX:
            self.end_record()
        return len(chunk)

    def end_record(self) -> None:
        """Write the buffered text as one JSON log record, unless it is blank, and clear the buffer."""
        pending, self._pending = self._pending, bytearray()
        text = pending.decode(errors="backslashreplace").rstrip()
        if text:
            self._stream.write(self._formatter.format(_error_record(text)) + "\n")
            self._stream.flush()


def _error_record(text: str) -> logging.LogRecord:
    return logging.LogRecord("stderr", logging.ERROR, "", 0, text, None, None)


def _log_uncaught(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    logger.critical("uncaught exception", exc_info=(kind, error, trace))


def _log_uncaught_in_thread(failure: threading.ExceptHookArgs) -> None:
    if failure.exc_type is SystemExit:  # the normal way to stop a thread
        return
    thread = failure.thread or threading.current_thread()
    logger.error("uncaught exception in thread %s", thread.name, exc_info=failure.exc_value)


def _log_unraisable(failure: sys.UnraisableHookArgs) -> None:
    logger.error("%s", failure.err_msg or "exception ignored", exc_info=failure.exc_value)


def report_exit(text: str) -> None:
    """Write a JSON record to standard error with `text` and the stack of each thread.

    The watchdog calls this before it exits a process whose event loop is stuck, so it takes no lock and reads
    no file.
    """
    lines: list[str] = []
    for thread_id, top in loop_watchdog.frames_of_threads().items():
        lines.append(f"Thread {thread_id:#x} (most recent call first):")
        for frame, number in traceback.walk_stack(top):
            lines.append(f'  File "{frame.f_code.co_filename}", line {number} in {frame.f_code.co_name}')
    record = _error_record(text)
    record.stack_info = "\n".join(lines)
    os.write(2, f"{_FORMATTER.format(record)}\n".encode())
