"""Named time zones. `zoneinfo` is imported at its first use, because it is slow to load and rarely needed."""

from __future__ import annotations

from datetime import timezone, tzinfo
from zoneinfo import ZoneInfo


def zone_class() -> type[ZoneInfo]:
    """The class `ZoneInfo`."""
    from zoneinfo import ZoneInfo

    return ZoneInfo


def is_named_zone(zone: tzinfo | None) -> bool:
    """Whether it is a `ZoneInfo`. None and a fixed offset need no import."""
    return zone is not None and type(zone) is not timezone and isinstance(zone, zone_class())
