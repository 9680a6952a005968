"""Times whose zone comes from another library than zoneinfo."""

from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

import pytest
from dateutil import tz

from casty import SerializationError
from casty.serialization.keys import check_keys
from casty.serialization.zones import for_command, with_sendable_zone

WINTER = datetime(2027, 1, 4, 9)
UNNAMED = tz.tzstr("CET-1CEST,M3.5.0,M10.5.0/3")


class BerlinInWinter(tzinfo):
    """A zone as pytz attaches it: with a name, but with one offset for the whole year."""

    zone = "Europe/Berlin"

    def utcoffset(self, moment):
        return timedelta(hours=1)


@pytest.mark.parametrize("name", ["Europe/Berlin", "Asia/Tokyo"])
def test_named_zone_becomes_a_zone_info(name):
    sent = WINTER.replace(tzinfo=tz.gettz(name))
    arrived = with_sendable_zone(sent)
    assert (arrived, arrived.hour, arrived.tzinfo) == (sent, 9, ZoneInfo(name))
    assert with_sendable_zone(time(9, tzinfo=tz.gettz(name))).tzinfo is not None


def test_instant_is_kept_if_the_libraries_disagree_about_its_offset():
    sent = datetime(2027, 7, 5, 9, tzinfo=BerlinInWinter())
    arrived = with_sendable_zone(sent)
    assert (arrived, arrived.hour, arrived.tzinfo) == (sent, 10, ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize("zone", [tz.tzutc(), tz.tzoffset(None, 3600), tz.tzlocal()])
def test_fixed_and_local_zones_become_offsets(zone):
    sent = WINTER.replace(tzinfo=zone)
    assert with_sendable_zone(sent).tzinfo == timezone(sent.utcoffset())


def test_unnamed_zone_with_summer_time_is_refused():
    with pytest.raises(ValueError, match="would lose its daylight saving rules"):
        with_sendable_zone(WINTER.replace(tzinfo=UNNAMED))
    with pytest.raises(SerializationError, match="would lose its daylight saving rules"):
        for_command(WINTER.replace(tzinfo=UNNAMED))


def test_command_holds_only_fixed_offsets():
    assert for_command(WINTER.replace(tzinfo=tz.gettz("Europe/Berlin"))).tzinfo == timezone(timedelta(hours=1))
    with pytest.raises(SerializationError, match="the time zone data of nodes may differ"):
        for_command(WINTER.replace(tzinfo=ZoneInfo("Europe/Berlin")))


def test_keys_are_checked_in_the_zones_in_which_they_arrive():
    with pytest.raises(ValueError, match="several time zones"):
        check_keys([WINTER.replace(tzinfo=tz.gettz("Europe/Berlin")), WINTER.replace(tzinfo=UTC)])
    check_keys([datetime(2027, 1, day, tzinfo=BerlinInWinter()) for day in (4, 5)])
