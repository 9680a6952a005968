"""The age of the outbox is measured with a bounded amount of reading."""

import pytest

from casty.base.sorted_map import SortedMap
from casty.raft.types import Millis
from casty.replicated.admin import outbox_age
from casty.replicated.admin.outbox_age import OutboxAge
from casty.replicated.store.keys import Channel, OutboxMessage
from casty.replicated.store.pauses import pause_key

NOW = Millis(100_000)


def send(data: SortedMap, receiver: str, revision: int, age: int) -> bytes:
    key = Channel(receiver, "sender").prefix() + revision.to_bytes(16)
    data.set(key, OutboxMessage(Millis(NOW - 1000 * age), b"", None, bytes(16)).encode())
    return key


@pytest.mark.parametrize("is_paused", [False, True], ids=["delivered", "paused"])
def test_outbox_age_tracks_oldest_message_until_it_is_paused_or_delivered(
    monkeypatch: pytest.MonkeyPatch, is_paused: bool
) -> None:
    monkeypatch.setattr(outbox_age, "SEARCH_BYTES", 1)
    data = SortedMap()
    for number in range(1000):
        send(data, f"busy/{number}", number, age=1)
    stuck = send(data, "stuck", 0, age=90)
    search = OutboxAge()
    ages = [search.measure(data, NOW) for _ in range(30)]
    assert ages[0] == 1
    assert set(ages[10:]) == {90}
    if is_paused:
        data.set(pause_key("stuck"), b"operator")
    else:
        data.set(stuck, None)
    assert search.measure(data, NOW) == 1


def test_outbox_age_finds_old_message_behind_a_long_channel(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox_age, "SEARCH_BYTES", 20_000)
    data = SortedMap()
    for number in range(2000):
        send(data, "busy", number, age=1)
    send(data, "stuck", 0, age=90)
    assert OutboxAge().measure(data, NOW) == 90
