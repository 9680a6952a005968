"""Casty's loggers, which add the fields `node`, `actor` and `peer` to every record.

Fields come from `extra=`, or else from a message argument that is a `Subject`. By default, `node` is the
node that owns the current task or thread, and the others are None. Fields are computed only for enabled
records, and never overwrite attributes set by the application.

A log call must never raise. It runs the application's record factory, filters, handlers and formatters,
often in the middle of an operation that has to complete.
"""

import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from traceback import format_exception
from typing import Any, Final, TypedDict

from casty.base.exceptions import EXIT_EXCEPTIONS, line_of
from casty.base.text import CONTROL, printable

current_node: Final = ContextVar[Callable[[], str | None]]("casty.node", default=lambda: None)
"""Getter for the current node's id, which is not known until the data directory has been opened."""

_GIVEN: Final = "casty_fields"
"""Name of the log record attribute that carries the `extra` fields to Casty's filter.

The fields are not passed directly, because `logging` rejects keys that the record already has.
"""


class Fields(TypedDict, total=False):
    """Structured log fields: the node that logs a message, and the actor and peer it concerns."""

    node: str | None
    actor: str | None
    peer: str | None


class Subject:
    """An object that adds structured fields to a log record when passed as a message argument."""

    __slots__ = ()

    def log_fields(self) -> Fields:
        raise NotImplementedError


class Logger(logging.LoggerAdapter[logging.Logger]):
    """A logger whose calls raise only KeyboardInterrupt and SystemExit."""

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        try:
            if self.logger.isEnabledFor(level):
                kwargs["extra"] = {_GIVEN: kwargs.get("extra") or {}}
                kwargs["stacklevel"] = kwargs.get("stacklevel", 1) + 1
                self.logger.log(level, msg, *args, **kwargs)
        except EXIT_EXCEPTIONS:
            raise
        except BaseException as error:
            report_loss(msg, args, error)


def report_loss(text: object, arguments: tuple[object, ...], error: BaseException) -> None:
    """Report a failed log call on stderr, as `logging` does for errors in its own handlers."""
    if logging.raiseExceptions:
        with suppress(Exception):
            parts = ", ".join(map(line_of, (text, *arguments)))
            sys.stderr.write(f"casty: logging raised {line_of(error)} for this line: {parts}\n")


def logger_of(name: str) -> Logger:
    """Return the named logger with Casty's filters attached. Loggers do not inherit filters."""
    logger = logging.getLogger(name)
    logger.addFilter(_add_fields)
    logger.addFilter(_escape)
    return Logger(logger)


def _escape(record: logging.LogRecord) -> bool:
    """Prevent log injection by escaping control characters and indenting tracebacks that contain them."""
    with suppress(Exception):  # the handler reports a record that it cannot format
        message = record.getMessage()
        if not message.isprintable():
            record.msg = printable(message)
            record.args = ()
        parts = format_exception(*record.exc_info) if record.exc_info else []
        if any(CONTROL.search(part.strip("\n")) for part in parts if not part.startswith("  File ")):
            record.exc_text = "\n".join(f"  {printable(line)}" for line in "".join(parts).splitlines())
    return True


def _add_fields(record: logging.LogRecord) -> bool:
    fields: Fields = {"node": current_node.get()(), "actor": None, "peer": None}
    for argument in record.args or ():
        if isinstance(argument, Subject):
            fields |= argument.log_fields()
    for name, value in (fields | vars(record).pop(_GIVEN, {})).items():
        vars(record).setdefault(name, value)
    return True
