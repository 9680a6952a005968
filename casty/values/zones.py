"""Named time zones. `zoneinfo` is imported at its first use, because it is slow to load and rarely needed."""

from __future__ import annotations

from datetime import datetime, time, timezone, tzinfo
from typing import Any
from zoneinfo import ZoneInfo


def zone_class() -> type[ZoneInfo]:
    """The class `ZoneInfo`."""
    from zoneinfo import ZoneInfo

    return ZoneInfo


def is_named_zone(zone: tzinfo | None) -> bool:
    """Whether it is a `ZoneInfo`. None and a fixed offset need no import."""
    return zone is not None and type(zone) is not timezone and isinstance(zone, zone_class())


def with_sendable_zone[M: (datetime, time)](value: M) -> M:
    """The value, with its UTC offset instead of a tzinfo that cannot be sent, such as one of pytz.

    Raises `ValueError` if that tzinfo gives no offset.
    """
    zone: Any = value.tzinfo
    if zone is None or type(zone) is timezone or (type(zone) is zone_class() and _key(zone) is not None):
        return value
    offset = value.utcoffset()
    if offset is None:
        raise ValueError(f"its tzinfo, a {type(zone).__name__}, gives no UTC offset")
    return value.replace(tzinfo=timezone(offset))


def _key(zone: ZoneInfo) -> str | None:
    """The name of the zone. None for a zone that was read from a file, although its type says str."""
    return zone.key
