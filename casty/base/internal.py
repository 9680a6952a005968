"""`Internal`, which marks the messages that clients must not send to any kind of actor."""


class Internal:
    """Base class for messages that clients must not send, such as a timer's message (ACTOR-79).

    A replicated actor accepts an internal message only from replicated actors and their timers. Any other
    actor accepts it from its own node, which includes its timers, and from nodes with a member's certificate.
    Without TLS, every node counts as having one.

    A refused `ask` raises `NotPermittedError`, and a refused `send` becomes a dead letter. Only the class of
    the message itself is checked, not the values in its fields.

    Example:
        >>> from dataclasses import dataclass
        >>> from casty import Internal
        >>> @dataclass
        ... class CloseAuction(Internal):
        ...     pass
    """

    __slots__ = ()
