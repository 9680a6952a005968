"""Decide how a time's zone travels: as the name of a `ZoneInfo`, or as a fixed UTC offset."""

from contextlib import suppress
from datetime import datetime, time, timezone, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

from casty.errors import SerializationError

_LOCAL_ZONE_CLASSES: Final = frozenset({"tzlocal", "tzwinlocal"})
"""The classes with which dateutil represents the zone of the machine that it runs on."""


def is_named_zone(zone: tzinfo | None) -> bool:
    """Return whether `zone` is a `ZoneInfo`, as opposed to None or a fixed offset."""
    return isinstance(zone, ZoneInfo)


def with_sendable_zone[M: (datetime, time)](value: M) -> M:
    """Return `value` as it will arrive: with no zone, a `timezone`, or a `ZoneInfo` that has a name.

    Another library's zone becomes the `ZoneInfo` of the same name, or else its current UTC offset.

    Raises:
        ValueError: The zone has no known name, and a fixed offset cannot replace it.
    """
    zone = value.tzinfo
    if zone is None or type(zone) is timezone or (type(zone) is ZoneInfo and _name_of(zone)):
        return value
    if (named := _zone_info_for(zone)) is not None:
        return _in_zone(value, named)
    fixed = _with_fixed_offset(value)
    # Parsers and cloud SDKs attach the machine's own zone to plain timestamps, so it must stay sendable.
    # It becomes an offset, as it does in `datetime.astimezone()`.
    if not _is_local(zone) and _has_summer_time(value):
        raise ValueError(
            f"the value's tzinfo, a {type(zone).__name__}, has no known name, so it would lose its daylight "
            "saving rules; use zoneinfo.ZoneInfo, or convert the value to UTC"
        )
    return fixed


def for_command[M: (datetime, time)](value: M) -> M:
    """Return `value` with no zone or with a fixed offset, because nodes may have different time zone data.

    Raises:
        SerializationError: The zone is a `ZoneInfo`, or could not be sent in a message either.
    """
    if value.tzinfo is None or type(value.tzinfo) is timezone:
        return value
    if is_named_zone(value.tzinfo):
        raise SerializationError(
            f"a command cannot contain {value} in the zone {value.tzinfo}: the time zone data of nodes may "
            "differ; use a fixed offset, and add the zone's name as a str"
        )
    try:
        with_sendable_zone(value)
        return _with_fixed_offset(value)
    except ValueError as error:
        raise SerializationError(f"a command cannot contain {value}: {error}") from None


def _name_of(zone: tzinfo) -> str:
    """Return the name of a zone from zoneinfo, pendulum, pytz or dateutil, or "" if it has none."""
    for attribute in ("key", "zone", "_filename"):
        name = getattr(zone, attribute, None)
        if isinstance(name, str):
            return name.rpartition("zoneinfo/")[2]
    return ""


def _zone_info_for(zone: tzinfo) -> ZoneInfo | None:
    """Return the `ZoneInfo` with the name of `zone`, if there is one."""
    name = _name_of(zone)
    if name in ("", "UTC"):  # as an offset, UTC also reaches a node that has no time zone data
        return None
    try:
        return ZoneInfo(name)
    except LookupError, OSError, ValueError:
        return None


def _in_zone[M: (datetime, time)](value: M, zone: ZoneInfo) -> M:
    """Return the same instant in `zone`, with the same local time if the libraries agree on its offset."""
    moved = value.replace(tzinfo=zone)
    if moved.utcoffset() == value.utcoffset():
        return moved
    # They can differ about a time that the clocks skip or repeat, and pytz keeps its offset after arithmetic.
    fixed = _with_fixed_offset(value)
    if isinstance(fixed, datetime):
        with suppress(OverflowError):  # within a day of `datetime.min` or `datetime.max`
            return fixed.astimezone(zone)
    return fixed


def _with_fixed_offset[M: (datetime, time)](value: M) -> M:
    offset = value.utcoffset()
    if offset is None:
        raise ValueError(
            f"the value's tzinfo, a {type(value.tzinfo).__name__}, gives no UTC offset; use datetime.timezone"
        )
    return value.replace(tzinfo=timezone(offset))


def _is_local(zone: tzinfo) -> bool:
    return type(zone).__name__ in _LOCAL_ZONE_CLASSES or _name_of(zone) == "/etc/localtime"


def _has_summer_time(value: datetime | time) -> bool:
    if not isinstance(value, datetime):
        return False
    offset = value.utcoffset()
    return any(value.replace(month=month, day=1).utcoffset() != offset for month in (1, 7))
