"""Steps that open client sessions, send messages in them and check the responses."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from conformance.harness.peer.client import Client, Response
from conformance.outcome import ExpectationFailed
from conformance.wire.describe import response_text
from conformance.wire.value import pack

CAPS: Final = ("replicas",)
COUNTER: Final = "$counter/a"
SESSIONS_MIN: Final = 1024
SESSIONS_MAX: Final = 8192
"""The bounds of the limit that a leader may set on the number of sessions (SESSION-4)."""
NO_SESSION: Final = bytes(16)

EXPIRED: Final = Response("expired")


def ok(reply: object) -> Response:
    """Build the expected response to a request that succeeds with `reply`."""
    return Response("ok", pack(reply))


def failed(error_type: str) -> Response:
    """Return an expected response that matches any failure of the type `error_type`, whatever its text."""
    return Response("failed", error_type.encode())


def expect_response(got: Response, wanted: Response | str, to: str) -> None:
    """Require the response `got` to match `wanted`. `to` describes the request in the failure message.

    If `wanted` is a string, only the status is compared. Failures are compared by their error type.
    """
    if isinstance(wanted, str):
        wanted = Response(wanted)
        is_right = got.status == wanted.status
    elif got.status == wanted.status == "failed":
        is_right = got.data.split(b": ")[0] == wanted.data
    elif got.status == wanted.status == "ok":
        is_right = pack(got.value) == wanted.data
    else:
        is_right = got == wanted
    if not is_right:
        raise ExpectationFailed(f"the response {response_text(*wanted)} to {to}", response_text(*got))


def session_message(
    sequence_number: int,
    value: Sequence[object],
    *,
    after: int | None = None,
    to: str = COUNTER,
    key: str | None = None,
) -> list[Any]:
    """Build the fields of a request that sends a message to an actor within a session, without the request id.

    Args:
        sequence_number: The message's position in its session.
        value: The message.
        after: The sequence number of the message that must take effect first. By default, the previous one.
        to: The address of the actor.
        key: An optional idempotency key.
    """
    return [sequence_number, sequence_number - 1 if after is None else after, to, pack([*value]), None, key]


class Session(NamedTuple):
    """A client's session with the leader, in which each message takes effect at most once."""

    client: Client
    id: bytes

    def send(self, *items: list[Any], first_open: int = 1) -> list[int]:
        """Send messages in one frame, and return their request ids.

        `first_open` is the lowest sequence number whose response the client still needs.
        """
        return self.client.send_requests("message", *items, session=self.id, first_open=first_open)

    async def ask(self, sent: list[Any], *, first_open: int = 1) -> Response:
        """Send one message without retrying, and return the response."""
        [id] = self.send(sent, first_open=first_open)
        return await self.client.response(id)

    async def expect(self, wanted: Response | str, sent: list[Any], *, first_open: int = 1) -> None:
        """Send one message without retrying, and require the response `wanted`."""
        got = await self.ask(sent, first_open=first_open)
        expect_response(got, wanted, f"sequence number {sent[0]} after {sent[1]}, with first_open {first_open}")

    async def close(self) -> None:
        """Close the session, and require that to succeed."""
        expect_response(await self.client.request("close", session=self.id), "ok", "close (SESSION-1)")


async def open_sessions(client: Client, count: int) -> list[Session]:
    """Open `count` sessions with a single REQUESTS frame, and return them."""
    sessions: list[Session] = []
    for id in client.send_requests("open", *[()] * count):
        response = await client.response(id)
        if response.status != "ok" or len(response.data) != len(NO_SESSION):
            raise ExpectationFailed("ok with the id of a new session (SESSION-1)", response_text(*response))
        sessions.append(Session(client, response.data))
    return sessions


async def open_session(client: Client) -> Session:
    """Open a session with the leader that `client` is connected to."""
    [session] = await open_sessions(client, 1)
    return session
