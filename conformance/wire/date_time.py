"""The canonical text encoding of dates and times (VALUE-4)."""

import datetime
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from conformance.wire.problem import InvalidBodyError, short_description

_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
_TIME = re.compile(r"([0-9]{2}):([0-9]{2}):([0-9]{2})\.[0-9]{6}")
_OFFSET = re.compile(r"(?P<sign>[+-])([0-9]{2}):([0-9]{2})(?::(?P<second>[0-9]{2})(?:\.(?P<micro>[0-9]{6}))?)?")
_ZONE = re.compile(r"[A-Za-z0-9_+-]+(/[A-Za-z0-9_+-]+)*")
_TIME_LENGTH = len("HH:MM:SS.ffffff")


@dataclass(frozen=True, slots=True)
class DateTime:
    """A date and time in its wire form. If `zone`, an IANA key, is given, `text` has no UTC offset."""

    text: str
    fold: int = 0
    zone: str | None = None


@dataclass(frozen=True, slots=True)
class Time:
    """A time of day in its wire form. If `zone`, an IANA key, is given, `text` has no UTC offset."""

    text: str
    fold: int = 0
    zone: str | None = None


def body_of(clock: datetime.datetime | datetime.time) -> list[Any]:
    """Return the extension body `[text, fold, zone]` for a Python datetime or time."""
    key: str | None = getattr(clock.tzinfo, "key", None)
    text = (clock if key is None else clock.replace(tzinfo=None)).isoformat(timespec="microseconds")
    return [text, clock.fold, key]


def datetime_of(text: str, fold: int, zone: str | None) -> DateTime:
    """Validate the body of a datetime. Raise `InvalidBodyError` unless it is in canonical form."""
    expected = "YYYY-MM-DDTHH:MM:SS.ffffff with an optional offset"
    date, separator, time = text.partition("T")
    if not separator or not is_date(date):
        raise InvalidBodyError(expected, short_description(text))
    _check(text, time, fold, zone, expected)
    return DateTime(text, fold, zone)


def time_of(text: str, fold: int, zone: str | None) -> Time:
    """Validate the body of a time of day. Raise `InvalidBodyError` unless it is in canonical form."""
    _check(text, text, fold, zone, "HH:MM:SS.ffffff with an optional offset")
    return Time(text, fold, zone)


def is_date(text: str) -> bool:
    """Return whether `text` is a valid calendar date in the form YYYY-MM-DD."""
    try:
        return _DATE.fullmatch(text) is not None and bool(datetime.date.fromisoformat(text))
    except ValueError:
        return False


def _check(text: str, time: str, fold: int, zone: str | None, expected: str) -> None:
    offset = time[_TIME_LENGTH:]
    found = _TIME.fullmatch(time[:_TIME_LENGTH])
    if found is None or not _in_range(found.groups()) or (offset and not _is_offset(offset)):
        raise InvalidBodyError(expected, short_description(text))
    if fold not in (0, 1):
        raise InvalidBodyError("fold 0 or 1", short_description(fold))
    if zone is not None and not _ZONE.fullmatch(zone):
        raise InvalidBodyError("zone nil or an IANA key", short_description(zone))
    if zone is not None and offset:
        raise InvalidBodyError(f"no offset in the text beside zone {zone}", short_description(text))


def _is_offset(text: str) -> bool:
    """Return whether `text` is a canonical UTC offset. Python's parser would ignore a sub-second one."""
    found = _OFFSET.fullmatch(text)
    if found is None or not _in_range(found.groups("00")[1:4]):
        return False
    if found["micro"] is not None:
        return found["micro"] != "000000"
    if found["second"] is not None:
        return found["second"] != "00"
    return text != "-00:00"


def _in_range(parts: Sequence[str]) -> bool:
    hour, minute, second = map(int, parts)
    return hour < 24 and minute < 60 and second < 60
