"""What a caller of `execute` learns about a command: a status, and its data (spec EXECUTE-3). Pure."""

from typing import Final

type CommandResult = tuple[str, bytes]
"""A `Status`, and its data."""


class Status:
    """The statuses of a result. Snapshots hold the first five, so their spelling is part of the format."""

    OK: Final = "ok"
    """The callback has returned the encoded value in the data."""
    REJECTED: Final = "rejected"
    """The callback has raised the encoded `ApplicationError` in the data."""
    LOST: Final = "lost"
    """The callback has accepted the command. The data says why there is no value."""
    SKIPPED: Final = "skipped"
    """The option `skip_entries` has kept the command from the callback."""
    KEY_REUSED: Final = "key_reused"
    """The command has not run, because its idempotency key belongs to another command."""
    OVERTAKEN: Final = "overtaken"
    """A later command of the session has run, so this one never will."""
    EXPIRED: Final = "expired"
    """The session has ended. No further copy will run, but an earlier one may have."""
    FORGOTTEN: Final = "forgotten"
    """The session no longer has the result. No further copy will run, but an earlier one may have."""
    ASK_AGAIN: Final = "ask_again"
    """The command has run, but its result does not fit in this answer."""
