"""Cases for the change feed and its readers (CHANGES-*).

The suite acts as the previous leader and writes the feed's state.
"""

import time
from typing import Any, Final

from conformance.case import case
from conformance.cases.common.sessions import CAPS, expect_response, failed, ok, open_session, session_message
from conformance.cases.requests.replicated_store import MINUTE_MS, counter_record, now_ms, start_as_successor
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import COUNTER_QUERY, Client, Response
from conformance.outcome import ExpectationFailed
from conformance.wire.batch import stamp
from conformance.wire.describe import response_text
from conformance.wire.value import pack

NAME: Final = "$counter"
INDEX_PREFIX: Final = b"c$counter\0"
"""The prefix of the store keys that index the changes of `$counter` by revision."""
FEED_STATE_KEY: Final = b"f$counter"
"""The store key that holds the state of the change feed of `$counter`."""

type Seen = list[tuple[str, object]]
"""The items of a change feed, each as its actor's key paired with the query's reply or an error status."""


async def _request_page(client: Client, cursor: bytes | None, name: str = NAME) -> Response:
    """Request the page that follows `cursor` in the change feed of the actor type `name`, without waiting."""
    return await client.request_with_retries("changes", name, COUNTER_QUERY, None, cursor, False)


def _decode_page(response: Response) -> tuple[Seen, list[bytes], bool]:
    """Decode a page of a change feed into its items, its cursors and its `up_to_date` flag.

    There is one cursor for each item, followed by the cursor for the end of the page.
    """
    page: Any = response.value if response.status == "ok" else None
    try:
        items, end, is_up_to_date = page
        seen = [
            (key, Response(status, data).value if status == "ok" else status) for _, key, status, data in items
        ]
        return seen, [*(each[0] for each in items), end], is_up_to_date
    except TypeError, ValueError:
        raise ExpectationFailed("ok with [items, cursor, up_to_date]", response_text(*response)) from None


async def _expect_changes(client: Client, cursor: bytes | None, wanted: Seen) -> list[bytes]:
    """Read the change feed from `cursor` until it is up to date, require `wanted`, and return all cursors."""
    seen: Seen = []
    cursors: list[bytes] = []
    is_up_to_date = False
    end = time.monotonic() + client.peer.timeout
    while not is_up_to_date and time.monotonic() < end:
        if (response := await _request_page(client, cursors[-1] if cursors else cursor)).status != "unchanged":
            items, more, is_up_to_date = _decode_page(response)
            seen += items
            cursors += more
    if seen != wanted or not is_up_to_date:
        raise ExpectationFailed(f"the items {wanted}, and then up_to_date", f"{seen} and {is_up_to_date}")
    return cursors


@case("Q-85", "CHANGES-1", "CHANGES-2", capabilities=CAPS)
async def reader_gets_the_actors_in_the_order_of_their_changes(env: CaseEnv) -> None:
    """A new leader completes and maintains the change index, and readers can resume from any cursor.

    given: n2 has written the counters a, b and c, and the feed's state. Only a is indexed so far. Then n1
        is elected
    when: a client reads all changes and waits for more. It adds 10 to b, then rereads from its first item
        and from the start. It also reads the changes of a different actor type
    expect: first a, c and b, in the order of their versions, and then b with its new value. Rereading gives c
        and b from the first item, and a, c and b from the start. The other actor type fails with
        $ActorNotFoundError
    why: a mirror in another database must not miss any actor, whichever member is the leader
    """
    keys = {
        f"a{NAME}/{key}".encode(): counter_record(stamp(1, at), at)
        for key, at in (("a", 1), ("b", 3), ("c", 2))
    }
    keys |= {FEED_STATE_KEY: pack([stamp(1, 4), b"a$counter/b", b""]), INDEX_PREFIX + stamp(1, 1): b"+a"}
    _, client = await start_as_successor(env, keys)
    session = await open_session(client)
    first, *_, last = await _expect_changes(client, None, [("a", 1), ("c", 2), ("b", 3)])
    [waiting] = client.send_requests("changes", [NAME, COUNTER_QUERY, None, last, True])
    await session.expect(ok(13), session_message(1, ["add", 10], to="$counter/b"))
    if (seen := _decode_page(await client.response(waiting))[0]) not in ([], [("b", 13)]):
        raise ExpectationFailed("b with 13 for the reader that has waited, or an empty page", repr(seen))
    await _expect_changes(client, last, [("b", 13)])
    await _expect_changes(client, first, [("c", 2), ("b", 13)])
    await _expect_changes(client, None, [("a", 1), ("c", 2), ("b", 13)])
    expect_response(await _request_page(client, None, "event"), failed("$ActorNotFoundError"), "another name")


@case("Q-86", "CHANGES-2", "CHANGES-1", capabilities=CAPS)
async def cursor_before_an_expired_tombstone_expires(env: CaseEnv) -> None:
    """A feed reader sees every deletion since it started, or is told that its cursor has expired.

    given: n2 has written a change index in which the tombstone for x has expired and the one for y has not.
        Then n1 is elected
    when: a client reads all changes. It then resumes from a cursor that started and stopped before x, from
        one that did so between x and y, and from one that belongs to a different feed
    expect: the first read returns no items. The cursor before x soon fails with $CursorExpiredError, the one
        between x and y returns the tombstone for y, and the foreign one fails with $CursorExpiredError
    why: the first reader's mirror would keep x forever
    """
    keys = {FEED_STATE_KEY: pack([stamp(1, 1), None, b""]), b"l$counter": stamp(1, 5)}
    for key, number, expires in ((b"x", 3, 1000), (b"y", 5, now_ms() + 60 * MINUTE_MS)):
        index_key = INDEX_PREFIX + stamp(1, number)
        keys |= {index_key: b"-" + key, b"e" + expires.to_bytes(8) + index_key: b""}
    _, client = await start_as_successor(env, keys)
    feed = (await _expect_changes(client, None, []))[-1][:8]
    expired = failed("$CursorExpiredError")
    end = time.monotonic() + env.timeout
    while (
        got := await _request_page(client, feed + stamp(1, 2) * 2)
    ).status == "ok" and time.monotonic() < end:
        await client.sleep(0.05)
    expect_response(got, expired, "a cursor before an expired tombstone")
    await _expect_changes(client, feed + stamp(1, 4) * 2, [("y", "deleted")])
    other = bytes(byte ^ 1 for byte in feed)
    expect_response(await _request_page(client, other + stamp(1, 4) * 2), expired, "a cursor of another feed")
