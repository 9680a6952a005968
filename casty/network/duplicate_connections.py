"""Chooses between two connections with the same node, on the same lane and in the same direction. Pure.

Only the dialer knows whether it has lost the older connection, or has reached one node at two addresses. It
knows that once it has seen who answered, so the acceptor answers tentatively, and waits for it (spec PEER-24).
"""

from casty.wire.messages import Hello


def must_be_confirmed(hello: Hello, *, is_duplicate: bool, is_confirmed: bool) -> bool:
    """Return whether the acceptor of a connection must wait for the dialer's confirmation to open it."""
    return hello.tentative and is_duplicate and not is_confirmed


def keeps_older(answer: Hello, older_answer: Hello | None) -> bool:
    """Return whether a dialer must close a new connection. `older_answer` is that of its open one.

    The two answers may have overtaken each other. If neither is tentative, the peer has already closed the
    older connection (spec PEER-7), and closing the newer one would leave none.
    """
    return older_answer is not None and (answer.tentative or older_answer.tentative)
