"""The record types of a trace: connections, frames, and markers for the suite's actions on nodes.

Every record has a `time` in seconds since the trace began. Records about a connection share its `connection`
number.
"""

from dataclasses import dataclass
from typing import Literal

from conformance.wire.frame import Frame

type Fate = Literal["passed", "dropped", "held", "delayed", "duplicated", "throttled"]
"""What the simulated network did with a frame. If several faults applied, `Sent.detail` lists all of them."""


@dataclass(frozen=True, slots=True)
class Opened:
    """A record of a new TCP connection.

    Attributes:
        time: Seconds since the trace began.
        connection: The number by which later records refer to this connection.
        dialler: The id of the node that connected, or None if it never identified itself.
        listener: The id of the node that accepted the connection.
        lane: The lane (traffic class) named in the connecting node's hello, if there was one.
    """

    time: float
    connection: int
    dialler: str | None
    listener: str
    lane: str | None


@dataclass(frozen=True, slots=True)
class Sent:
    """A record of one frame, made after the whole frame was received and before it was forwarded.

    Attributes:
        time: Seconds since the trace began.
        connection: The number of the connection that carried the frame.
        source: The sender's node id, or None if it is unknown.
        target: The receiver's node id, or None if it is unknown.
        frame: The frame as its sender wrote it.
        fate: What the simulated network did with the frame.
        detail: Free text. The invariants recognize three words in it: `malformed` (the suite broke the schema
            on purpose), `scripted` (the suite sent the frame) and `dropped`.
    """

    time: float
    connection: int
    source: str | None
    target: str | None
    frame: Frame
    fate: Fate = "passed"
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Raw:
    """A record of bytes that were not sent or parsed as one whole frame. `problem` gives the reason."""

    time: float
    connection: int
    source: str | None
    target: str | None
    data: bytes
    problem: str


@dataclass(frozen=True, slots=True)
class Closed:
    """A record of one side closing a connection.

    `source` is the node that closed it, or None if the simulated network did. `how` is "fin", "reset" or a
    description. After a FIN, the other side may still send.
    """

    time: float
    connection: int
    source: str | None
    how: str


@dataclass(frozen=True, slots=True)
class Marked:
    """A record of an event outside the network, such as a node being started, killed or paused.

    `event` names the event, and `text` gives details. `node` is None for an event that affects several nodes,
    such as a partition.
    """

    time: float
    node: str | None
    event: str
    text: str


type Record = Opened | Sent | Raw | Closed | Marked
