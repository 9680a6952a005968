"""The dataclasses that the server and the client share."""

from dataclasses import dataclass
from typing import Any


@dataclass
class Join:
    username: str


@dataclass
class Leave:
    username: str


@dataclass
class GetUsers:
    pass


@dataclass
class ComplexMessage:
    id: int
    name: str
    data: dict[str, Any]
    tags: list[str]


@dataclass
class Attachment:
    """Travels only inside `ComplexMessage.data`, so no actor declares it."""

    filename: str


@dataclass
class Status:
    """Travels only as a reply, so no actor declares it."""

    messages: list[ComplexMessage]
