"""Helpers for serializing times that have a time zone."""

from __future__ import annotations

from datetime import datetime, time, timezone, tzinfo
from typing import Any
from zoneinfo import ZoneInfo


def zone_class() -> type[ZoneInfo]:
    """Import and return `ZoneInfo`."""
    from zoneinfo import ZoneInfo

    return ZoneInfo


def is_named_zone(zone: tzinfo | None) -> bool:
    """Return whether `zone` is a `ZoneInfo`, as opposed to None or a fixed offset."""
    return zone is not None and type(zone) is not timezone and isinstance(zone, zone_class())


def with_sendable_zone[M: (datetime, time)](value: M) -> M:
    """Return `value` with any unserializable tzinfo, such as a pytz zone, replaced by its UTC offset.

    Raises `ValueError` if that tzinfo provides no offset.
    """
    zone: Any = value.tzinfo
    if zone is None or type(zone) is timezone or (type(zone) is zone_class() and _key(zone) is not None):
        return value
    offset = value.utcoffset()
    if offset is None:
        raise ValueError(
            f"the value's tzinfo, a {type(zone).__name__}, gives no UTC offset; use datetime.timezone"
        )
    return value.replace(tzinfo=timezone(offset))


def _key(zone: ZoneInfo) -> str | None:
    """Return the zone's name. Despite its annotation, `ZoneInfo.key` is None for a zone read from a file."""
    return zone.key
