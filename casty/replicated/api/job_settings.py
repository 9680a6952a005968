"""Validates job keys and the settings of job classes. Pure."""

from __future__ import annotations

from typing import Any, Final

from casty.base.arguments import checked_count, checked_seconds, checked_text, shown_value
from casty.base.text import CONTROL

CRASHES_MAX: Final = 100
"""The largest `max_crashes`, and the number of lost attempts that a job remembers."""

JOB_KEY_BYTES_MAX: Final = 255
HEARTBEAT_TIMEOUT_MIN: Final = 3.0
RATE_MIN: Final = 1e-6
RATE_MAX: Final = 1e9


def check_key(key: str) -> None:
    """Raise TypeError or ValueError unless `key` is a valid job key."""
    encoded = checked_text("key", key).encode(errors="replace")
    if not 1 <= len(encoded) <= JOB_KEY_BYTES_MAX or encoded.decode() != key or CONTROL.search(key):
        raise ValueError(
            f"key must be 1 to {JOB_KEY_BYTES_MAX} bytes of UTF-8 without control characters, "
            f"not {shown_value(key)}"
        )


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
