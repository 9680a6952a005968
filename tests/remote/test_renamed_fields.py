"""A message is refused if its receiver would lose the value of a renamed or unknown field."""

from dataclasses import dataclass
from typing import Any

import pytest

import casty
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


@pytest.mark.parametrize(
    ("new", "dry", "refusal"),
    [
        (Renamed, True, "renamed.*stored_as"),
        (Migrated, True, None),
        (Extended, True, None),
        (Emptied, True, "no field 'dry'"),
        (Emptied, False, None),
    ],
)
async def test_message_is_refused_only_if_a_value_would_be_lost(
    new: type, dry: bool, refusal: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    """[VALUE-3] The caller of an ask gets the error. For a one-way message, the receiver logs it."""
    async with pair() as (sender, receiver):
        sender.register_type(Purge, "shop:Purge")
        receiver.register_type(new, "shop:Purge")
        await receiver.spawn(Echo, name="echo")
        echo = await sender.lookup("echo")
        await echo.send(Purge(dry))
        await echo.ask(None)
        assert ("was dropped" in caplog.text) == bool(refusal)
        if refusal:
            with pytest.raises(casty.CastyError, match=refusal):
                await echo.ask(Purge(dry))
