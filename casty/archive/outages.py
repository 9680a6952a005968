"""Defines which failures of object storage are transient, and lets a restore wait for them to pass.

Ordinary requests are retried only briefly, because longer retries would delay a node's startup and shutdown,
and turn the cause of a failure into a bare timeout. Only work that has no later chance waits for an outage to
end: a restore, and the last upload of a shutdown.
"""

import math
import threading
import time
from collections.abc import Callable
from typing import Final

TRANSIENT_STATUSES: Final = frozenset({408, 429, 500, 502, 503, 504})
"""The HTTP statuses of a server that is overloaded or temporarily unavailable."""

OUTAGE_SECONDS_MAX: Final = 30.0
"""How long a read is retried after its first failure."""
RETRY_SECONDS: Final = 1.0


class TransientError(OSError):
    """Raised if a request to object storage has failed, but may soon succeed without an operator's help.

    The response had one of the `TRANSIENT_STATUSES`, or none arrived. Denials, missing objects, invalid
    settings and the errors of a local directory are not transient.
    """


class NoResponseError(TransientError):
    """Raised if the server could not be reached, or its response did not arrive in full and in time."""


class ReadRetrier:
    """Retries reads from object storage after transient errors, and passes a line of text to `on_wait`.

    Only the thread that created the retrier waits. A background download fails at once, because
    `casty.archive.read_ahead` repeats it in that thread if the object is needed.
    """

    def __init__(self, on_wait: Callable[[str], None]) -> None:
        self._on_wait = on_wait
        self._thread = threading.current_thread()
        self._has_server_answered = False

    def run[T](self, read: Callable[[], T]) -> T:
        """Return the result of `read`, or raise its last error once waiting is of no use."""
        if threading.current_thread() is not self._thread:
            return read()
        deadline: float | None = None
        while True:
            try:
                result = read()
            except TransientError as error:
                if not isinstance(error, NoResponseError):
                    self._has_server_answered = True
                if not self._has_server_answered:
                    raise  # the endpoint is probably wrong
                if deadline is None:
                    deadline = time.monotonic() + OUTAGE_SECONDS_MAX
                remaining = deadline - time.monotonic()
                if remaining <= 0:
                    raise
                self._on_wait(f"waiting up to {math.ceil(remaining)} s for the archive: {error}")
                time.sleep(RETRY_SECONDS)
            else:
                self._has_server_answered = True
                return result
