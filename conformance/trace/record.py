"""Trace records: connections, frames, and markers for the suite's actions on nodes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from conformance.wire.frame import Frame

type Fate = Literal["passed", "dropped", "held", "delayed", "duplicated", "throttled"]
"""What the network did with a frame. If it did several things, this is the first; `Sent.detail` names all."""


@dataclass(frozen=True, slots=True)
class Opened:
    """A new connection. It is recorded when the dialler is known, or with None if it stays unknown.

    `time`, here and below, is in seconds since the trace began. `connection` is a number that later records
    refer to. `lane` is the lane in the dialler's hello.
    """

    time: float
    connection: int
    dialler: str | None
    listener: str
    lane: str | None


@dataclass(frozen=True, slots=True)
class Sent:
    """One frame as its sender wrote it, recorded when it had arrived whole and before it was delivered.

    `source` and `target` are node ids, or None if unknown. `detail` is text for people, except for `malformed`:
    that marks a frame that breaks its schema on purpose.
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
    """Bytes that are no frame; `problem` says why."""

    time: float
    connection: int
    source: str | None
    target: str | None
    data: bytes
    problem: str


@dataclass(frozen=True, slots=True)
class Closed:
    """One side ended a connection: `source`, or the network if None.

    `how` is ``fin``, ``reset`` or a description. After a FIN the other side may still send.
    """

    time: float
    connection: int
    source: str | None
    how: str


@dataclass(frozen=True, slots=True)
class Marked:
    """An event that no frame shows: a node's start, ready, kill, exit, pause or resume, or a fault of the
    suite.

    `node` is None if the event concerns no single node, such as a partition.
    """

    time: float
    node: str | None
    event: str
    text: str


type Record = Opened | Sent | Raw | Closed | Marked
