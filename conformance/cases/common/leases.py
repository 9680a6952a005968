"""Steps for the cases about leases, shared by several groups."""

from __future__ import annotations

from typing import Final

from conformance.cases.common.sessions import Session, expect_response, item, ok
from conformance.harness.peer.client import Client
from conformance.outcome import ExpectationFailed
from conformance.wire.describe import response_text

LEASE: Final = "$lease/job"
HOUR_MS: Final = 3_600_000
STORE_ID: Final = b"s" * 16
BOOT_ID: Final = b"b" * 16
NEXT_BOOT_ID: Final = b"n" * 16


def take(
    seen: int = 0, *, store: bytes = STORE_ID, boot: bytes = BOOT_ID, millis: int = HOUR_MS
) -> list[object]:
    """The message by which the node web takes a lease."""
    return ["take", seen, "web", store, boot, millis]


async def expect_token(session: Session, serial: int, taking: list[object], above: int, to: str = LEASE) -> int:
    """Takes a lease. Returns the token; raises `ExpectationFailed` unless it is above that number."""
    response = await session.ask(item(serial, taking, to=to))
    if response.status != "ok" or not isinstance(response.value, int) or response.value <= above:
        raise ExpectationFailed(f"a token above {above} (LEASE-1)", response_text(*response))
    return response.value


async def expect_renewal(client: Client, token: int, *, succeeds: bool) -> None:
    """Renews the lease without a session. Raises `ExpectationFailed` for the other outcome."""
    expect_response(await client.request("renew", LEASE, token), ok(succeeds), f"the renewal of token {token}")
