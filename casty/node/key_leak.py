"""Warns about the versions of Python that leak the keys of decoded dicts."""

from __future__ import annotations

from functools import cache

from casty.base.logs import logger_of

logger = logger_of(__name__)


@cache  # one warning is enough for all the nodes of a process
def warn_of_key_leak(python_version: tuple[int, int, int]) -> None:
    """Log a warning if decoding leaks dict keys on this version of Python.

    msgpack interns the keys that it decodes, and Python 3.12.0 to 3.12.6 never free an interned string.
    """
    if python_version < (3, 12, 7):
        logger.warning(
            "Python %s never frees the string keys of decoded dicts, so dicts that are keyed by ids leak "
            "memory; upgrade to Python 3.12.7 or newer",
            ".".join(map(str, python_version)),
        )
