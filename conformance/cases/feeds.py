"""Cases for the index of changes and its readers (CHANGES-*). The suite writes the switch, as a leader does."""

from __future__ import annotations

import time
from typing import Any, Final

from conformance.case import case
from conformance.cases.replicas import MINUTE_MS, counter, now_ms, succeed
from conformance.cases.sessions import CAPS, expect_response, failed, item, ok, open_session
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import COUNTER_QUERY, Client, Response
from conformance.outcome import ExpectationFailed
from conformance.wire.batch import stamp
from conformance.wire.describe import response_text
from conformance.wire.value import pack

NAME: Final = "$counter"
INDEX: Final = b"c$counter\0"
SWITCH: Final = b"f$counter"

type Seen = list[tuple[str, object]]
"""The key of each item, with its reply, or else its status."""


async def _request(client: Client, cursor: bytes | None, name: str = NAME) -> Response:
    return await client.request("changes", name, COUNTER_QUERY, None, cursor, False)


def _page_in(response: Response) -> tuple[Seen, list[bytes], bool]:
    """The items, their cursors with that of the page at the end, and up_to_date."""
    page: Any = response.value if response.status == "ok" else None
    try:
        items, end, is_up_to_date = page
        seen = [
            (key, Response(status, data).value if status == "ok" else status) for _, key, status, data in items
        ]
        return seen, [*(each[0] for each in items), end], is_up_to_date
    except (TypeError, ValueError):
        raise ExpectationFailed("ok with [items, cursor, up_to_date]", response_text(*response)) from None


async def _expect_changes(client: Client, cursor: bytes | None, wanted: Seen) -> list[bytes]:
    """Reads pages until one is up to date. Returns all their cursors."""
    seen: Seen = []
    cursors: list[bytes] = []
    is_up_to_date, end = False, time.monotonic() + client.peer.timeout
    while not is_up_to_date and time.monotonic() < end:
        if (response := await _request(client, cursors[-1] if cursors else cursor)).status != "unchanged":
            items, more, is_up_to_date = _page_in(response)
            seen += items
            cursors += more
    if seen != wanted or not is_up_to_date:
        raise ExpectationFailed(f"the items {wanted}, and then up_to_date", f"{seen} and {is_up_to_date}")
    return cursors


@case("Q-85", "CHANGES-1", "CHANGES-2", capabilities=CAPS)
async def reader_gets_the_actors_in_the_order_of_their_changes(env: CaseEnv) -> None:
    """A leader completes and keeps the index of its predecessor. A reader continues from each cursor.

    given: n2 has written the counters a, b and c, and a switch. Only a is in the index yet. Then n1 is elected
    when: a client reads all changes, and waits for more. It adds 10 to b. Then it reads again from its first
        item, and from the start. It also reads the changes of another name
    expect: a, c and b, in the order of their versions; then b with the new value. Then c and b; a, c and b; and
        $ActorNotFoundError
    why: a copy in another database must miss no actor, whichever member leads
    """
    keys = {f"a{NAME}/{key}".encode(): counter(stamp(1, at), at) for key, at in (("a", 1), ("b", 3), ("c", 2))}
    keys |= {SWITCH: pack([stamp(1, 4), b"a$counter/b", b""]), INDEX + stamp(1, 1): b"+a"}
    _, client = await succeed(env, keys)
    session = await open_session(client)
    first, *_, last = await _expect_changes(client, None, [("a", 1), ("c", 2), ("b", 3)])
    [waiting] = client.send_requests("changes", [NAME, COUNTER_QUERY, None, last, True])
    await session.expect(ok(13), item(1, ["add", 10], to="$counter/b"))
    if (seen := _page_in(await client.response(waiting))[0]) not in ([], [("b", 13)]):
        raise ExpectationFailed("b with 13 for the reader that has waited, or an empty page", repr(seen))
    await _expect_changes(client, last, [("b", 13)])
    await _expect_changes(client, first, [("c", 2), ("b", 13)])
    await _expect_changes(client, None, [("a", 1), ("c", 2), ("b", 13)])
    expect_response(await _request(client, None, "event"), failed("$ActorNotFoundError"), "another name")


@case("Q-86", "CHANGES-2", "CHANGES-1", capabilities=CAPS)
async def cursor_before_a_forgotten_deletion_expires(env: CaseEnv) -> None:
    """A reader gets each deletion after its start, or learns that its cursor has expired.

    given: n2 has written an index. The deletion of x has expired, and that of y has not. Then n1 is elected
    when: a client reads all changes. It continues with cursors that have begun and stopped before x, and
        between x and y, and with one of another feed
    expect: no item; soon $CursorExpiredError; the deletion of y; and $CursorExpiredError
    why: the copy of the first reader would keep x for ever
    """
    keys = {SWITCH: pack([stamp(1, 1), None, b""]), b"l$counter": stamp(1, 5)}
    for key, number, expires in ((b"x", 3, 1000), (b"y", 5, now_ms() + 60 * MINUTE_MS)):
        place = INDEX + stamp(1, number)
        keys |= {place: b"-" + key, b"e" + expires.to_bytes(8) + place: b""}
    _, client = await succeed(env, keys)
    feed = (await _expect_changes(client, None, []))[-1][:8]
    expired, end = failed("$CursorExpiredError"), time.monotonic() + env.timeout
    while (got := await _request(client, feed + stamp(1, 2) * 2)).status == "ok" and time.monotonic() < end:
        await client.value("$sleep", 0.05)
    expect_response(got, expired, "a cursor before a deletion that has expired")
    await _expect_changes(client, feed + stamp(1, 4) * 2, [("y", "deleted")])
    other = bytes(byte ^ 1 for byte in feed)
    expect_response(await _request(client, other + stamp(1, 4) * 2), expired, "a cursor of another feed")
