"""A message whose field was renamed without `stored_as` arrives with the default, and causes a warning."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from tests.cluster.actors import Echo
from tests.cluster.harness import pair


@dataclass
class Purge:
    dry: bool = False


@dataclass
class Renamed:
    dry_run: bool = False


@dataclass
class Migrated(Renamed):
    @staticmethod
    def migrate(sent: dict[str, Any]) -> dict[str, Any]:
        return {"dry_run": sent["dry"]}


@dataclass
class Extended(Purge):
    limit: int = 0


@dataclass
class Emptied:
    pass


@pytest.mark.parametrize(("new", "warnings"), [(Renamed, 1), (Migrated, 0), (Extended, 0), (Emptied, 0)])
async def test_only_a_renamed_field_causes_a_warning_and_only_one(
    new: type, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    """VALUE-3"""
    async with pair() as (sender, receiver):
        sender.register_type(Purge, "shop:Purge")
        receiver.register_type(new, "shop:Purge")
        await receiver.spawn(Echo, name="echo")
        echo = await sender.lookup("echo")
        for _ in range(2):
            await echo.send(Purge(dry=True))
        await echo.ask(None)
    assert caplog.text.count("unknown field 'dry', which is dropped, and without 'dry_run'") == warnings
    assert caplog.text.count("stored_as") == warnings
