"""Errors that wire-dump reports as a short message rather than a traceback."""


class SourceError(Exception):
    """The input cannot be opened, or is compressed in a way that the tool cannot read."""


class UsageError(ValueError):
    """An option or argument is invalid. The message says what was expected."""


class FilterError(UsageError):
    """A filter expression is invalid. The message marks the position with a caret."""

    def __init__(self, text: str, at: int, expected: str) -> None:
        super().__init__(f"{expected}\n  {text}\n  {' ' * at}^")
        self.at = at


class JsonError(UsageError):
    """A JSON value does not describe a frame. The message gives the location and what was expected."""
