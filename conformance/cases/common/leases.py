"""Test steps that acquire and renew a lease, a lock that expires, through the node under test."""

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

    `seen` is the lease's fencing token that the node last saw. `store` identifies the node's data directory,
    and `boot` the current run of its process.
    """
    return ["take", seen, "web", store, boot, millis]


async def expect_token(
    session: Session, sequence_number: int, request: list[object], above: int, to: str = LEASE
) -> int:
    """Send `request` to acquire the lease at the address `to`, and return the resulting fencing token.

    The case fails unless the lease is granted with a token greater than `above`.
    """
    response = await session.ask(session_message(sequence_number, request, to=to))
    if response.status != "ok" or not isinstance(response.value, int) or response.value <= above:
        raise ExpectationFailed(f"a token above {above} (LEASE-1)", response_text(*response))
    return response.value


async def expect_renewal(client: Client, token: int, *, succeeds: bool) -> None:
    """Try to renew the lease `LEASE` with `token`, and require success if `succeeds`, and otherwise a denial.

    The request is sent outside any session.
    """
    expect_response(await client.request("renew", LEASE, token), ok(succeeds), f"the renewal of token {token}")
