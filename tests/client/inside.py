"""The internals of `casty.client`, for tests that cannot use public names."""

from __future__ import annotations

from casty import Client
from casty.client.client import ClientParts, parts_of


def client_parts(client: Client) -> ClientParts:
    return parts_of(client)
