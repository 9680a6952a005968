"""`PendingRequests` and `Search`, without a network."""

import asyncio
from typing import Any, cast
from unittest.mock import Mock

from casty.base.pending_requests import SWEEP_SIZE_MIN, PendingRequests
from casty.errors import SystemStoppedError
from casty.raft.types import NodeId
from casty.remote.lookup import Found, Search


def test_request_ids_are_never_reused() -> None:
    """MSG-5: Request ids are never reused, so a late or duplicate response matches no request."""
    calls: PendingRequests[str] = PendingRequests()
    here = object()
    there = object()
    numbers = [calls.open(here, f"w{n}") for n in range(5)]
    assert len(set(numbers)) == len(calls) == 5
    assert calls.close(there, numbers[0]) is None
    assert calls.close(here, numbers[0]) == "w0"
    assert calls.close(here, numbers[0]) is None
    assert calls.open(there, "again") not in numbers
    assert calls.close(here, 999) is None


def test_pending_requests_end_when_their_connection_closes() -> None:
    """MSG-9."""
    calls: PendingRequests[str] = PendingRequests()
    here = object()
    there = object()
    for connection, waiter in ((here, "a"), (there, "b"), (here, "c")):
        calls.open(connection, waiter)
    assert calls.lost(here) == ["a", "c"]
    assert calls.lost(here) == []
    assert calls.drain() == ["b"]
    assert len(calls) == 0


async def test_lookup_ends_when_all_nodes_have_answered_or_soon_after_the_first_match() -> None:
    """A lookup that has found an actor waits briefly for other nodes, and picks the match with the
    smallest node id.
    """
    one, two, three = (Mock(node_id=name) for name in "cba")
    done: asyncio.Future[Found] = asyncio.get_running_loop().create_future()
    search = Search("x", done, only_singleton=False)
    for number, connection in enumerate((one, two, three)):
        search.asked(connection, number)
    assert search.unanswered() == [(one, 0), (two, 1), (three, 2)]
    search.answered(one, None)
    search.answered(two, Found(NodeId("b"), "k"))
    assert not done.done()
    search.answered(three, Found(NodeId("a"), "k"))
    assert done.result() == Found(NodeId("a"), "k")
    search.answered(two, Found(NodeId("0"), "k"))
    search.fail(SystemStoppedError("late"))
    assert done.result().node_id == "a"

    done = asyncio.get_running_loop().create_future()
    search = Search("x", done, only_singleton=False)
    search.asked(one, 1)
    search.asked(two, 2)
    search.answered(two, Found(NodeId("b"), "k"))
    search.answered(two, Found(NodeId("b"), "k"))
    assert (await done).node_id == "b"
    assert search.unanswered() == [(one, 1)]


def test_a_request_is_overdue_at_its_deadline_and_no_earlier() -> None:
    """MSG-4: Requests expire in the order of their deadlines, and an answered request never expires."""
    calls: PendingRequests[str] = PendingRequests()
    here = object()
    assert calls.next_deadline() is None
    numbers = [calls.open(here, name, when) for name, when in (("a", 5.0), ("b", 3.0), ("c", 4.0), ("d", None))]
    assert calls.next_deadline() == 3.0
    assert calls.overdue(2.9) == []
    assert calls.overdue(3.0) == ["b"]
    calls.close(here, numbers[2])
    assert calls.next_deadline() == 5.0
    assert (calls.overdue(100.0), calls.next_deadline(), len(calls)) == (["a"], None, 1)
    calls.open(here, "e", 200.0)
    assert calls.drain() == ["d", "e"]
    assert (calls.overdue(1000.0), calls.next_deadline()) == ([], None)


def test_deadlines_of_answered_requests_are_removed() -> None:
    """The deadlines of answered requests are swept away, so only in-flight requests use memory."""
    calls: PendingRequests[int] = PendingRequests()
    here = object()
    slow = [calls.open(here, 0, 10.0) for _ in range(10)]
    for when in range(10_000):
        calls.close(here, calls.open(here, 1, 5.0 + when))
    assert len(cast("Any", calls)._deadlines) <= SWEEP_SIZE_MIN
    assert calls.overdue(9.0) == []
    assert calls.overdue(10.0) == [0] * len(slow)
