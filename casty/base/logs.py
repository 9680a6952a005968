"""`logger_of` makes the loggers of Casty. Each of their records has the fields `node`, `actor` and `peer`.

A field comes from `extra=`, else from an argument of the line that is a `Subject`. Otherwise `node` is the node
whose task or thread is running, and the others are None. The work is done only for records that are written.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, TypedDict

current_node: Final = ContextVar[Callable[[], str | None]]("casty.node", default=lambda: None)
"""Gives the id of the node. It is a function, because a node reads its id from its directory at its start."""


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


def logger_of(name: str) -> logging.Logger:
    """The logger with that name. Each needs its own filter, because loggers do not inherit filters."""
    logger = logging.getLogger(name)
    logger.addFilter(_add_fields)
    return logger


def _add_fields(record: logging.LogRecord) -> bool:
    fields: Fields = {"node": current_node.get()(), "actor": None, "peer": None}
    for argument in record.args or ():
        if isinstance(argument, Subject):
            fields |= argument.log_fields()
    for name, value in fields.items():
        vars(record).setdefault(name, value)
    return True
