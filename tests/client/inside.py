"""Accessors for the internals of `casty.client`, for tests that cannot use public names."""

import inspect

from casty import Client
from casty.client.client import ClientParts, parts_of


def client_parts(client: Client) -> ClientParts:
    return parts_of(client)


def client_option_defaults() -> dict[str, object]:
    """Return the defaults of the keyword arguments that `connect` accepts as `**options`."""
    return {name: parameter.default for name, parameter in inspect.signature(ClientParts).parameters.items()}
