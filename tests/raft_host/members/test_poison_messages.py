"""The rules that decide whether a crash quarantines a message (spec REPLICA-17)."""

import errno
import struct
import sys
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from casty.base import platform
from casty.raft_host.members.poison_messages import CRASH_SECONDS, FILE, SUSPECT_SECONDS, PoisonDetector, id_of
from casty.testing.sim.files import SimulatedDisk, disk_with

POISON = id_of("cart", "cart/1", b"poison")
SAME_TYPE = id_of("cart", "cart/2", b"checkout")
OTHER_TYPE = id_of("stock", "stock/1", b"reserve")
NOW = 1_000_000


class Member:
    """A `PoisonDetector` with a simulated disk and a manual clock."""

    def __init__(self, disk: SimulatedDisk | None = None) -> None:
        self.disk = disk or SimulatedDisk()
        self._now = NOW
        self._node = Mock(known_as="a")
        self._start()

    def _start(self) -> None:
        with patch.object(platform, "current", return_value=Mock(disk=self.disk, time=lambda: self._now)):
            self.detector = PoisonDetector(self._node, Mock())
        self.detector.open(Path("/data"))

    def kill_and_restart(self) -> None:
        self.disk.after_kill()
        self._start()

    async def stop_and_restart(self) -> None:
        await self.detector.close()
        assert self.disk.open_files == 0
        self._start()

    def touches_disk_for(self, message_id: int) -> bool:
        """Run a message and a tick, and return whether they would have waited for a frozen disk."""
        with patch.object(self.disk, "before_call") as before_call:
            assert self.detector.enter(message_id)
            self.detector.leave()
            self.advance(0)
        return before_call.called

    def hear_from(self, peer: Member, *, is_member: bool = True) -> None:
        self.detector.peer_up(Mock(hello=Mock(member=is_member, crashes=peer.detector.recent())))

    def crash_in(self, message_id: int, *, times: int = 1) -> None:
        for _ in range(times):
            assert self.detector.enter(message_id)
            self.kill_and_restart()

    def advance(self, seconds: int) -> None:
        self._now += seconds
        tick = self._node.on_tick.call_args.args[0]
        tick()


def disk_full(call: str) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.fixture
def member() -> Member:
    """A member that has just crashed, and therefore records its messages."""
    member = Member()
    member.kill_and_restart()
    return member


async def test_messages_touch_the_disk_only_for_a_while_after_a_crash() -> None:
    member = Member()
    assert not member.touches_disk_for(POISON)
    await member.stop_and_restart()
    assert not member.touches_disk_for(POISON)
    member.kill_and_restart()
    member.advance(SUSPECT_SECONDS - 1)
    assert member.touches_disk_for(POISON)
    member.advance(1)
    assert not member.touches_disk_for(POISON)


def test_the_first_crash_names_no_message() -> None:
    member = Member()
    member.crash_in(POISON)
    assert member.detector.delay(SAME_TYPE, is_committed=False) is None
    member.crash_in(POISON, times=2)
    assert not member.detector.enter(POISON)


def test_a_peers_crash_makes_a_member_record_its_messages(member: Member) -> None:
    successor = Member()
    successor.hear_from(member)
    successor.crash_in(POISON, times=2)
    assert not successor.detector.enter(POISON)


def test_kills_between_messages_quarantine_nothing(member: Member) -> None:
    for _ in range(5):
        assert member.detector.enter(POISON)
        member.detector.leave()
        member.kill_and_restart()
    assert member.detector.enter(POISON)


def test_a_marker_that_a_full_disk_kept_from_being_cleared_is_cleared_later(
    member: Member, caplog: pytest.LogCaptureFixture
) -> None:
    member.crash_in(POISON)
    assert member.detector.enter(POISON)
    with patch.object(member.disk, "before_call", disk_full):
        member.detector.leave()
        assert member.detector.enter(SAME_TYPE)
        member.detector.leave()
    assert caplog.text.count("a crash may not be traced") == 1
    member.advance(1)
    member.kill_and_restart()
    assert member.detector.enter(POISON)


def test_the_file_of_casty_1_keeps_its_meaning() -> None:
    """It names a suspect that crashed the last process, and has one older quarantine in its history."""
    content = (POISON | 1).to_bytes(8, sys.byteorder) + struct.pack(">QQ", OTHER_TYPE | 1, NOW).ljust(
        512, b"\0"
    )
    detector = Member(disk_with({FILE: content})).detector
    assert [detector.enter(each) for each in (POISON, OTHER_TYPE, SAME_TYPE)] == [False, False, True]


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
    member.kill_and_restart()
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
def test_only_members_can_report_crashes(member: Member, is_member: bool) -> None:
    peer = Member()
    peer.crash_in(POISON, times=3)
    member.hear_from(peer, is_member=is_member)
    assert member.detector.enter(POISON) is not is_member


def test_messages_still_run_without_a_crash_marker(caplog: pytest.LogCaptureFixture) -> None:
    disk = SimulatedDisk()
    disk.before_call = disk_full
    member = Member(disk)
    assert "a cannot detect poison messages" in caplog.text
    assert member.detector.enter(POISON)
