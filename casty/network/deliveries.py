"""Counts the one-way messages on a connection, and how many of them the peer has confirmed (spec MSG-16)."""

from dataclasses import dataclass, field

type Position = tuple[int, int]
"""A point in a connection's output: the counts of one-way messages and of bytes that were sent up to it."""


@dataclass(slots=True)
class Deliveries:
    """The application's messages on one connection. Only its own methods change it."""

    sent: int = 0
    """The number of one-way messages that this node has sent to the application's actors."""
    confirmed: int = 0
    """How many of those messages the peer has confirmed with a pong."""
    confirmed_bytes: int = 0
    """How many of the sent bytes the peer has reported as handled. Only a busy peer reports them."""
    last_sends: dict[str, Position] = field(default_factory=dict[str, Position])
    """The latest one-way message of each local actor that has recently sent one (spec MSG-17)."""
    has_received: bool = False
    """Whether the peer has sent a one-way message or an ask to one of the application's actors."""

    def record_sent(self, senders: tuple[str, ...], end: int) -> None:
        """Count a message from an actor and its ancestors, which ends at byte `end` of the connection."""
        self.sent += 1
        position = self.sent, end
        for sender in senders:
            self.last_sends[sender] = position

    def record_received(self) -> None:
        self.has_received = True

    def confirm(self, count: int) -> None:
        self.confirmed = count

    def confirm_bytes(self, count: int) -> None:
        self.confirmed_bytes = count

    def has_confirmed(self, position: Position) -> bool:
        """Return whether a pong or a progress report has shown that the peer has received a message."""
        count, end = position
        return count <= self.confirmed or end <= self.confirmed_bytes

    def forget_confirmed(self) -> None:
        """Drop the confirmed entries of `last_sends`, which would otherwise grow with every new sender."""
        sends = self.last_sends.items()
        self.last_sends = {actor: last for actor, last in sends if not self.has_confirmed(last)}
