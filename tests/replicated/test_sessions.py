"""The session table: each request of a client takes effect once."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from casty.log.requests import ClientRequest
from casty.raft.types import Millis
from casty.replicated.sessions import Limits, Response, Sessions, Status
from casty.values.packing import pack

OK = Response(Status.OK, b"\x01")


class Members:
    """What a member does with the requests in its log, and which of them took effect."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.sessions = Sessions()
        self.time = Millis(0)
        self.limits = limits or Limits()
        self.done: list[tuple[int, int]] = []

    def open(self, number: int) -> int:
        self.sessions.open(number, self.time, self.limits)
        return number

    def apply(
        self, session: int, serial: int, first_open: int = 1, after: int | None = None, data: bytes = b"\x01"
    ) -> Status:
        before = serial - 1 if after is None else after
        request = ClientRequest(b"", self.time, "", session, serial, first_open, before)
        response = self.sessions.earlier_response(request, self.time)
        if response is None:
            self.done.append((session, serial))
            response = Response(Status.OK, data)
            self.sessions.executed(request, response)
        return response.status


def test_a_copy_gets_the_stored_response_and_has_no_effect() -> None:
    """SESSION-2 and SESSION-3, also if the copy comes after later requests."""
    m = Members()
    one = m.open(5)
    assert [m.apply(one, serial) for serial in (1, 1, 2, 1, 2)] == [Status.OK] * 5
    assert m.done == [(5, 1), (5, 2)]


def test_requests_take_effect_in_the_order_of_their_serials() -> None:
    """SESSION-2: a request whose predecessor is missing is repeated together with it."""
    m = Members()
    one = m.open(1)
    assert [m.apply(one, serial) for serial in (2, 3, 1, 3, 2, 3)] == [
        Status.EARLY, Status.EARLY, Status.OK, Status.EARLY, Status.OK, Status.OK,
    ]  # fmt: skip
    assert m.done == [(1, 1), (1, 2), (1, 3)]


def test_a_request_that_was_given_up_has_no_effect_after_a_later_one() -> None:
    """SESSION-2: 1 and 3 were given up before they arrived."""
    m = Members()
    one = m.open(1)
    assert m.apply(one, 2, after=0) is Status.OK
    assert m.apply(one, 1) is Status.OUTDATED
    assert m.apply(one, 4, after=3) is Status.EARLY
    assert m.apply(one, 4, after=2) is Status.OK
    assert m.apply(one, 3) is Status.OUTDATED
    assert m.done == [(1, 2), (1, 4)]


def test_responses_are_forgotten_from_the_oldest_on() -> None:
    """SESSION-5: those that the client has, and those beyond the limits."""
    m = Members(Limits(responses=2, size=10))
    one = m.open(1)
    assert [m.apply(one, serial, data=b"1234") for serial in (1, 2, 3)] == [Status.OK] * 3
    assert [m.apply(one, serial) for serial in (1, 2, 3)] == [Status.OUTDATED, Status.OK, Status.OK]
    m.apply(one, 4, data=b"12345678")
    assert [m.apply(one, serial) for serial in (3, 4)] == [Status.OUTDATED, Status.OK]
    m.apply(one, 5, data=bytes(11))
    assert [m.apply(one, serial) for serial in (4, 5)] == [Status.OUTDATED, Status.OUTDATED]
    m.apply(one, 6)
    assert m.apply(one, 7, first_open=7) is Status.OK
    assert m.apply(one, 6) is Status.OUTDATED


def test_a_response_that_the_client_does_not_want_is_not_stored() -> None:
    """SESSION-5: otherwise the members of a mixed cluster would have other tables."""
    m = Members()
    one = m.open(1)
    assert [m.apply(one, 1, first_open=3), m.apply(one, 1)] == [Status.OK, Status.OUTDATED]


def test_new_limits_hold_for_all_sessions() -> None:
    """SESSION-1, SESSION-5: also for a response that was stored under the old ones."""
    m = Members()
    one = m.open(1)
    assert [m.apply(one, 1), m.apply(one, 2), m.apply(one, 1)] == [Status.OK] * 3
    m.limits = Limits(responses=1)
    m.open(2)
    assert [m.apply(one, 2), m.apply(one, 1)] == [Status.OK, Status.OUTDATED]


def test_sessions_end_when_they_are_idle_or_too_many() -> None:
    """SESSION-4: by the time of the log, the least recently used first."""
    m = Members(Limits(sessions=2, idle=Millis(1000)))
    m.open(1)
    m.open(2)
    m.apply(1, 1)
    m.open(3)
    assert [m.apply(session, 1) for session in (2, 1, 3)] == [Status.EXPIRED, Status.OK, Status.OK]
    m.time = Millis(1000)
    assert m.apply(1, 2) is Status.OK
    m.time = Millis(1001)
    assert [m.apply(3, 2), m.apply(1, 3), len(m.sessions)] == [Status.EXPIRED, Status.OK, 1]


def test_a_session_that_never_was_is_expired() -> None:
    """SESSION-3."""
    assert Members().apply(7, 1) is Status.EXPIRED


requests = st.tuples(st.sampled_from((1, 2, 3)), st.integers(1, 6), st.integers(1, 6), st.integers(0, 700))


@given(st.lists(requests), st.lists(requests))
def test_a_table_from_a_snapshot_decides_like_the_original(
    before: list[tuple[int, int, int, int]], after: list[tuple[int, int, int, int]]
) -> None:
    """SESSION-6, and no request ever takes effect twice or out of order (SESSION-2)."""
    m = Members(Limits(sessions=2, idle=Millis(2000), responses=2, size=6))
    copy = Members(m.limits)
    for number in (1, 2, 3):
        m.open(number)
    for place, (session, serial, first_open, pause) in enumerate([*before, *after]):
        if place == len(before):
            copy.sessions, copy.time = Sessions.load(m.sessions.dump()), m.time
        m.time = copy.time = Millis(m.time + pause)
        status = m.apply(session, serial, min(first_open, serial))
        if place >= len(before):
            assert copy.apply(session, serial, min(first_open, serial)) == status
    for session in (1, 2, 3):
        serials = [serial for number, serial in m.done if number == session]
        assert serials == sorted(set(serials))


@pytest.mark.parametrize("wrong", [None, 1, [], [[1, 2, 3], []], [[1, 2, 3, 4], [[1]]], [[1, 2, 3, 4], None]])
def test_anything_else_in_a_snapshot_is_an_error(wrong: object) -> None:
    """SESSION-6."""
    with pytest.raises(ValueError, match=r"session table|limits of sessions"):
        Sessions.load(wrong)


def test_the_limits_are_four_integers() -> None:
    """SESSION-1."""
    assert Limits.read(pack([1, 2, 3, 4])) == Limits(1, Millis(2), 3, 4)
    with pytest.raises(ValueError, match="expected four integers"):
        Limits.read(pack([1, 2, 3]))
