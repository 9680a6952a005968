"""The client side of a change feed, which fetches one page at a time."""

from collections.abc import AsyncGenerator
from functools import partial
from typing import Any, cast

from casty.base.arguments import checked_text
from casty.base.text import shown
from casty.errors import ApplicationError, CastyError
from casty.replicated.api.actor import is_query
from casty.replicated.api.changes import Change, Changed, Deleted, QueryFailed, UpToDate
from casty.replicated.client.refs import ActorClient
from casty.replicated.client.transport import OutgoingRequest
from casty.replicated.protocol.requests import FEED, GONE, OK, UNCHANGED, Response
from casty.replicated.store.keys import address_of
from casty.serialization.packing import unpack


def read_changes(
    client: ActorClient, name: str, query: object, after: str | None
) -> AsyncGenerator[list[Change[Any]]]:
    """Return the pages of `Client.changes`, validating the arguments before iteration starts."""
    if not is_query(query):
        raise TypeError(f"changes() takes a Query, not a {type(query).__qualname__}; subclass casty.Query")
    try:
        cursor = None
        if after is not None:
            cursor = bytes.fromhex(checked_text("after", after))
    except ValueError:
        raise ValueError(
            f"`after` must be None or a cursor from an earlier changes() item, not {shown(after)}"
        ) from None
    return _pages(client, name, query, cursor)


async def _pages(
    client: ActorClient, name: str, query: object, cursor: bytes | None
) -> AsyncGenerator[list[Change[Any]]]:
    data, context = await client.begin_reading("changes()", query)
    is_up_to_date = False
    while True:
        size = 4 * len(name) + len(data) + len(context or b"") + len(cursor or b"")
        request = OutgoingRequest(FEED, (name, data, context, cursor, is_up_to_date), size)
        response = await client.route.leader.retry(partial(client.route.attempt, request), None)
        if response.status == UNCHANGED:  # the index is not complete yet
            continue
        if response.status != OK:
            client.reply_in(response, name, query)
        items, end, is_up_to_date = cast("list[Any]", unpack(response.data))
        yield [await _item(client, name, query, key, Response(*reply), at.hex()) for at, key, *reply in items]
        cursor = end
        if is_up_to_date:
            yield [UpToDate(end.hex())]


async def _item(
    client: ActorClient, name: str, query: object, key: str, response: Response, cursor: str
) -> Change[Any]:
    if response.status == GONE:
        return Deleted(key, cursor)
    try:
        return Changed(key, await client.decode_user_reply(response, address_of(name, key), query), cursor)
    except (CastyError, ApplicationError) as error:
        return QueryFailed(key, error, cursor)
