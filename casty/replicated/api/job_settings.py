"""Validates job keys and the settings of job classes. Pure."""

import hashlib
from typing import Any, Final

from casty.base.arguments import checked_count, checked_seconds, checked_text, shown_value
from casty.base.text import CONTROL

CRASHES_MAX: Final = 100
"""The largest `max_crashes`, and the number of lost attempts that a job remembers."""

JOB_KEY_BYTES_MAX: Final = 255
"""The maximum size of a job key as it is stored."""

HEARTBEAT_TIMEOUT_MIN: Final = 3.0
RATE_MIN: Final = 1e-6
RATE_MAX: Final = 1e9


def stored_key(key: str) -> str:
    """Return the form in which a job key is stored (spec JOB-7).

    A key that is too long keeps its beginning, which operators can recognize, and ends with a digest of the
    whole key, which tells it apart from others.

    Raises:
        TypeError: `key` is not a string.
        ValueError: `key` is empty, or contains a control character or a surrogate.
    """
    encoded = checked_text("key", key).encode(errors="replace")
    if not key or encoded.decode() != key or CONTROL.search(key):
        raise ValueError(f"key must be non-empty UTF-8 text without control characters, not {shown_value(key)}")
    if len(encoded) <= JOB_KEY_BYTES_MAX:
        return key
    suffix = "#" + hashlib.sha256(encoded).hexdigest()
    beginning = encoded[: JOB_KEY_BYTES_MAX - len(suffix)]
    return beginning.decode(errors="ignore") + suffix  # the cut may have split a character


def check_max_crashes(owner: str, max_crashes: int | None) -> None:
    if max_crashes is not None:
        checked_count(f"{owner}.max_crashes", max_crashes, least=1, most=CRASHES_MAX)


def check_worker_limits(owner: str, concurrency_per_key: Any, rate_limit: Any, heartbeat_timeout: Any) -> None:
    """Raise TypeError or ValueError if a limit is invalid. `owner` names its class in the message."""
    if concurrency_per_key is not None:
        checked_count(f"{owner}.concurrency_per_key", concurrency_per_key, least=1, most=1 << 31)
    if heartbeat_timeout is not None:
        checked_seconds(f"{owner}.heartbeat_timeout", heartbeat_timeout, least=HEARTBEAT_TIMEOUT_MIN)
    if rate_limit is None:
        return
    problem = (
        f"{owner}.rate_limit must be {RATE_MIN:g} to {RATE_MAX:g} attempts per second, "
        f"not {shown_value(rate_limit)}; use None for no limit"
    )
    if isinstance(rate_limit, bool) or not isinstance(rate_limit, (int, float)):
        raise TypeError(problem)
    if not RATE_MIN <= rate_limit <= RATE_MAX:
        raise ValueError(problem)
