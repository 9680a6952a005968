"""Turns what the apply callback has returned or raised into the result of `execute`. Pure.

A result is encoded before the next command runs, because that command may change the objects in it.
"""

from collections.abc import Callable
from typing import Any, Final

from casty.base.text import packable
from casty.errors import ApplicationError, CastyError
from casty.raft_host.command_results import CommandResult, Status
from casty.runtime.failure_policy import rejection_in
from casty.runtime.message_types import replies_with_none
from casty.serialization.application_errors import text_only, text_only_warning

type Encode = Callable[[object], bytes]

_REASON_MAX: Final = 2000


def result_of_return(
    encode: Encode, command: object, value: object, *, may_have_skipped: bool
) -> CommandResult:
    """Return the result of an accepted command.

    `may_have_skipped` says that the callback may have recognized a replay, and returned without looking.
    """
    kind: Any = type(command)
    if may_have_skipped and value is None and not replies_with_none(kind):
        return Status.LOST, b"the apply callback returned None in a replay, so it may have skipped the command"
    try:
        return Status.OK, encode(value)
    except CastyError as problem:
        return Status.LOST, packable(f"its result cannot be sent: {problem}")[:_REASON_MAX].encode()


def result_of_rejection(
    encode: Encode, error: BaseException | None, warn: Callable[[str], None]
) -> CommandResult:
    """Return the result of a rejected command. `error` is None if the callback has skipped it in a replay."""
    rejection = None if error is None else rejection_in(error)
    if rejection is None:
        rejection = ApplicationError("the apply callback rejected the command before a restart")
    try:
        return Status.REJECTED, encode(rejection)
    except CastyError as problem:
        warn(text_only_warning("the apply callback", rejection, problem))
        return Status.REJECTED, encode(text_only(rejection))
