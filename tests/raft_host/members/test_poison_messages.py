"""The rules that decide whether a crash quarantines a message (spec REPLICA-17)."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from casty.base import platform
from casty.raft_host.members.poison_messages import CRASH_SECONDS, SUSPECT_SECONDS, PoisonDetector, id_of

POISON = id_of("cart", "cart/1", b"poison")
SAME_TYPE = id_of("cart", "cart/2", b"checkout")
OTHER_TYPE = id_of("stock", "stock/1", b"reserve")


class Member:
    """A `PoisonDetector` with a real crash marker and a manual clock."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._now = 1_000_000
        self._node = Mock(known_as="a")
        self.restart()

    def restart(self) -> None:
        with patch.object(platform, "current", return_value=Mock(disk=None, time=lambda: self._now)):
            self.detector = PoisonDetector(self._node, Mock())
        self.detector.open(self._directory)

    def crash_in(self, message_id: int, *, times: int = 1) -> None:
        for _ in range(times):
            assert self.detector.enter(message_id)
            self.restart()

    def advance(self, seconds: int) -> None:
        self._now += seconds
        tick = self._node.on_tick.call_args.args[0]
        tick()


@pytest.fixture
def member(tmp_path: Path) -> Member:
    return Member(tmp_path)


def test_two_crashes_quarantine_a_message_for_a_limited_time(member: Member) -> None:
    member.crash_in(POISON, times=2)
    member.advance(CRASH_SECONDS - 1)
    assert not member.detector.enter(POISON)
    assert member.detector.enter(SAME_TYPE)
    member.advance(1)
    assert member.detector.enter(POISON)
    assert member.detector.recent() == b""


def test_a_message_that_completes_between_crashes_is_not_quarantined(member: Member) -> None:
    member.crash_in(POISON)
    assert member.detector.enter(POISON)
    member.detector.leave()
    member.crash_in(POISON)
    assert member.detector.enter(POISON)


def test_crashes_that_are_far_apart_are_unrelated(member: Member) -> None:
    member.crash_in(POISON)
    member.advance(SUSPECT_SECONDS)
    member.crash_in(POISON)
    assert member.detector.enter(POISON)


def test_after_a_crash_messages_for_that_actor_type_must_commit_first(member: Member) -> None:
    member.crash_in(POISON)
    assert "must commit first" in str(member.detector.delay(SAME_TYPE, is_committed=False))
    assert member.detector.delay(SAME_TYPE, is_committed=True) is None
    assert member.detector.delay(OTHER_TYPE, is_committed=False) is None


def test_several_poison_messages_postpone_only_their_actor_type(member: Member) -> None:
    member.crash_in(POISON, times=2)
    member.crash_in(id_of("cart", "cart/3", b"poison"), times=2)
    assert "several messages" in str(member.detector.delay(SAME_TYPE, is_committed=True))
    assert member.detector.delay(OTHER_TYPE, is_committed=True) is None
    assert member.detector.delay(POISON, is_committed=True) is None


@pytest.mark.parametrize("is_member", [True, False], ids=["member", "client"])
def test_only_members_can_report_crashes(member: Member, tmp_path: Path, is_member: bool) -> None:
    (tmp_path / "peer").mkdir()
    peer = Member(tmp_path / "peer")
    peer.crash_in(POISON, times=2)
    member.detector.peer_up(Mock(hello=Mock(member=is_member, crashes=peer.detector.recent())))
    assert member.detector.enter(POISON) is not is_member


def test_messages_still_run_without_a_crash_marker(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    member = Member(tmp_path / "missing")
    assert "a cannot detect poison messages" in caplog.text
    assert member.detector.enter(POISON)
