"""The values that Python services use arrive equal and with their type, in all modes, or are refused."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from typing import Any

import pytest
from pydantic import TypeAdapter

from casty.wire.types import TypeRegistry
from casty.wire.value_codec import ValueCodec

MODES: dict[str, dict[str, Any]] = {
    "message": {},
    "command": {"replicated": True, "buffers": False, "marks_defaults": True},
    "stored": {"stored": True},
}


@pytest.fixture(params=MODES)
def codec(request: pytest.FixtureRequest) -> ValueCodec:
    return ValueCodec(TypeRegistry(), **MODES[request.param])


def test_another_tzinfo_arrives_as_its_offset(codec: ValueCodec) -> None:
    sent = TypeAdapter(datetime).validate_python("2026-03-01T12:00:00+05:30")
    expected = datetime(2026, 3, 1, 12, tzinfo=timezone(timedelta(hours=5, minutes=30)))
    assert repr(codec.decode(codec.encode({sent: sent.timetz()}))) == repr({expected: expected.timetz()})
