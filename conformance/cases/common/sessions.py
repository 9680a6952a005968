"""Steps for the cases about sessions, shared by several groups."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from conformance.harness.peer.client import Client, Response
from conformance.outcome import ExpectationFailed
from conformance.wire.describe import response_text
from conformance.wire.value import pack

CAPS: Final = ("replicas",)
COUNTER: Final = "$counter/a"
SESSIONS_MAX: Final = 1024
NO_SESSION: Final = bytes(16)

EXPIRED: Final = Response("expired")


def ok(reply: object) -> Response:
    """The response with this reply."""
    return Response("ok", pack(reply))


def failed(error_type: str) -> Response:
    """The response with an error of this type, and any text."""
    return Response("failed", error_type.encode())


def expect_response(got: Response, wanted: Response | str, to: str) -> None:
    """Raises `ExpectationFailed` unless the response is the wanted one. A str is a status with any data."""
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


def item(
    serial: int, value: Sequence[object], *, after: int | None = None, to: str = COUNTER, key: str | None = None
) -> list[Any]:
    """A message of a session, without its id. `after` is by default the serial before this one."""
    return [serial, serial - 1 if after is None else after, to, pack([*value]), None, key]


class Session(NamedTuple):
    """A session of a client with the leader."""

    client: Client
    id: bytes

    def send(self, *items: list[Any], first_open: int = 1) -> list[int]:
        """Sends these messages in one frame, and returns their ids."""
        return self.client.send_requests("message", *items, session=self.id, first_open=first_open)

    async def ask(self, sent: list[Any], *, first_open: int = 1) -> Response:
        """Sends a message once, and returns the response."""
        [id] = self.send(sent, first_open=first_open)
        return await self.client.response(id)

    async def expect(self, wanted: Response | str, sent: list[Any], *, first_open: int = 1) -> None:
        """Sends a message once. Raises `ExpectationFailed` unless the response is the wanted one."""
        got = await self.ask(sent, first_open=first_open)
        expect_response(got, wanted, f"serial {sent[0]} after {sent[1]}, with first_open {first_open}")

    async def close(self) -> None:
        """Ends the session. Raises `ExpectationFailed` unless the response is ok."""
        expect_response(await self.client.request("close", session=self.id), "ok", "close (SESSION-1)")


async def open_sessions(client: Client, count: int) -> list[Session]:
    """Opens sessions with one frame."""
    sessions: list[Session] = []
    for id in client.send_requests("open", *[()] * count):
        response = await client.response(id)
        if response.status != "ok" or len(response.data) != len(NO_SESSION):
            raise ExpectationFailed("ok with the id of a new session (SESSION-1)", response_text(*response))
        sessions.append(Session(client, response.data))
    return sessions


async def open_session(client: Client) -> Session:
    """Opens a session with the leader."""
    [session] = await open_sessions(client, 1)
    return session
