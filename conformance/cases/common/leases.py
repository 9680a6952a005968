"""Steps that acquire and renew a lease through the node under test."""

from __future__ import annotations

from typing import Final

from conformance.cases.common.sessions import Session, expect_response, ok, session_message
from conformance.harness.peer.client import Client
from conformance.outcome import ExpectationFailed
from conformance.wire.describe import response_text

LEASE: Final = "$lease/job"
HOUR_MS: Final = 3_600_000
STORE_ID: Final = b"s" * 16
BOOT_ID: Final = b"b" * 16
NEXT_BOOT_ID: Final = b"n" * 16


def acquire_message(
    seen: int = 0, *, store: bytes = STORE_ID, boot: bytes = BOOT_ID, millis: int = HOUR_MS
) -> list[object]:
    """Build the message with which the node "web" acquires a lease for `millis` milliseconds (LEASE-1).

    `seen` is the fencing token that the node last saw. `store` and `boot` are its storage id and boot id.
    """
    return ["take", seen, "web", store, boot, millis]


async def expect_token(
    session: Session, sequence_number: int, request: list[object], above: int, to: str = LEASE
) -> int:
    """Acquire the lease `to` by sending `request`, and return its fencing token, which must exceed `above`."""
    response = await session.ask(session_message(sequence_number, request, to=to))
    if response.status != "ok" or not isinstance(response.value, int) or response.value <= above:
        raise ExpectationFailed(f"a token above {above} (LEASE-1)", response_text(*response))
    return response.value


async def expect_renewal(client: Client, token: int, *, succeeds: bool) -> None:
    """Try to renew the test lease with the fencing token `token`, and require success only if `succeeds`.

    Otherwise, the renewal must be denied. It is sent outside any session.
    """
    expect_response(await client.request("renew", LEASE, token), ok(succeeds), f"the renewal of token {token}")
