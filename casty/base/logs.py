"""`logger_of` makes the loggers of Casty. Each of their records has the fields `node`, `actor` and `peer`.

A field comes from `extra=`, else from an argument of the line that is a `Subject`. Otherwise `node` is the node
whose task or thread is running, and the others are None. The work is done only for records that are written.
If the application has given the record a field of the same name, its value stays.

What must never happen: a log call raises. It runs the application's record factory, filters, handlers and
formatters, often in the middle of a step that must end.
"""

from __future__ import annotations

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
"""Gives the id of the node. It is a function, because a node reads its id from its directory at its start."""

_GIVEN: Final = "casty_fields"
"""Carries `extra` to the filter, because `logging` refuses a name that the record already has."""


class Fields(TypedDict, total=False):
    """The node that writes a line, and the actor and the other node that it is about."""

    node: str | None
    actor: str | None
    peer: str | None


class Subject:
    """A log line with such an argument gets its fields."""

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
    """Writes a line to stderr instead, as `logging` does for the errors of its own handlers."""
    if logging.raiseExceptions:
        with suppress(Exception):
            parts = ", ".join(map(line_of, (text, *arguments)))
            sys.stderr.write(f"casty: logging has raised {line_of(error)} for this line: {parts}\n")


def logger_of(name: str) -> Logger:
    """The logger with that name. Each needs its own filter, because loggers do not inherit filters."""
    logger = logging.getLogger(name)
    logger.addFilter(_add_fields)
    logger.addFilter(_escape)
    return Logger(logger)


def _escape(record: logging.LogRecord) -> bool:
    """Keeps the text of a peer from forging a line: the message is one line, and such a traceback is
    indented."""
    with suppress(Exception):  # the handler reports a record that it cannot format
        if not (message := record.getMessage()).isprintable():
            record.msg, record.args = printable(message), ()
        parts = format_exception(record.exc_info[1]) if record.exc_info else []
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
