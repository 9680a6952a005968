"""Finds out what a member lets the holder of a certificate do (ACTOR-134, spec HELLO-16).

Like `process.py`, this module runs on both versions of Casty.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from casty import Client, HandshakeError, NotPermittedError, connect
from stress.nodes import until_answered
from stress.transfers.accounts import Audit
from stress.upgrade.cards import CARDS
from stress.upgrade.features import Room

LISTED_TYPES: Final = ("account", "card", "hall")
"""The actor types that the limited certificates list."""

LIMITED: Final = "may query account, write card, list card, call hall"
REVOKED: Final = "is refused as revoked"
"""What `probe` must return for a limited certificate, and for a revoked one."""


async def probe(member: str, **options: Any) -> str | None:
    """Connect to a member with these options of `connect`, and describe what the member allows.

    Return None if the member does not lead, because another one has then answered the calls.
    """
    async with connect(**options) as client:
        try:
            await client.wait_ready()
        except HandshakeError as error:
            if "refuses this client" in str(error) and "has been revoked" in str(error):
                return REVOKED
            return f"cannot connect ({error})"
        allowed: list[str] = []
        for title, call in _calls(client).items():
            if await _is_allowed(call):
                allowed.append(title)
            if client.leader_id != member:
                return None
    return f"may {', '.join(allowed) or 'do nothing'}"


def _calls(client: Client) -> dict[str, Callable[[], Awaitable[object]]]:
    """Return calls within `LISTED_TYPES` and beyond them, by title. Each is safe to retry."""

    async def list_keys(actor_type: str) -> list[str]:
        return [key async for key in client.keys(actor_type)]

    async def hold_lease() -> None:
        async with client.lease("probe"):
            pass

    last_card = CARDS - 1
    return {
        "query account": partial(client.ref("account/0").ask, Audit()),
        "write card": partial(client.ref(f"card/{last_card}").ask, last_card),
        "list card": partial(list_keys, "card"),
        "call hall": partial(client.ref("hall/0", Room).ask, None),
        "call inspector": partial(client.ref("inspector/main").ask, 0),
        "list teller": partial(list_keys, "teller"),
        "call room": partial(client.ref("room/0", Room).ask, None),
        "hold a lease": hold_lease,
    }


async def _is_allowed(call: Callable[[], Awaitable[object]]) -> bool:
    try:
        await until_answered(call)
    except NotPermittedError:
        return False
    return True
