"""Logs why a member cannot archive, and remembers the reason for its status."""

from typing import Final, Literal

from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.text import printable, text_of
from casty.errors import CastyError, NotExecutedError
from casty.raft_host.host import RaftHost

logger = logger_of(__name__)

_ERROR_LENGTH_MAX: Final = 1000

type Activity = Literal["log", "backup"]
"""What the archiver uploads: log entries or a full backup. Each can fail while the other works."""


class Failures:
    """The errors that currently keep a member from archiving."""

    def __init__(self, host: RaftHost) -> None:
        self.refusal: str | None = None
        """Why this member may not write to the archive, or None if it may."""
        self._host = host
        self._errors: dict[Activity, str] = {}
        self._log = LimitedLogger(logger, host.node.log_limiter)

    @property
    def error(self) -> str | None:
        """Why uploads are failing, or None if they work."""
        return self._errors.get("log") or self._errors.get("backup")

    def record_failure(self, activity: Activity, error: Exception) -> None:
        if isinstance(error, NotExecutedError) or self._host.raft is None or self._host.node.is_ending:
            return  # this member has lost its leadership or is stopping, which is no fault of the archive
        text = self._errors[activity] = describe_error(error)
        self._log.error(
            f"cannot archive the {activity}: {text}; writes continue, and archiving will be retried",
            key=("archive", activity),
        )

    def record_success(self, activity: Activity) -> None:
        if self._errors.pop(activity, None) is not None:
            self._log.reset("archive", activity)
            logger.info("archiving the %s works again", activity)

    def forget_errors(self) -> None:
        self._errors.clear()

    def record_refusal(self, error: Exception) -> None:
        self.refusal = printable(str(error))
        self._log.error(f"nothing is being archived: {self.refusal}", key=("archive refusal",))

    def record_admission(self) -> None:
        if self.refusal is not None:
            self.refusal = None
            self._log.reset("archive refusal")
            logger.info("this member is no longer refused by the archive")


def describe_error(error: Exception) -> str:
    """Format an error as one printable line of bounded length, for logging and for `ArchiveStatus`.

    The result is safe to show, because a `Bucket` keeps credentials out of its errors.
    """
    if isinstance(error, OSError) and error.strerror:
        text = f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    else:
        is_expected = isinstance(error, OSError | CastyError | RuntimeError)
        text = text_of(error, str if is_expected else repr)
    return printable(text[:_ERROR_LENGTH_MAX])
