"""Converts runs of the simulator in `tests/simulation/core` into traces like those that the proxy records."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from casty.raft.messages import Message
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import ValueCodec
from casty.wire.messages import Hello, MessageCodec
from conformance.trace.record import Record, Sent
from conformance.wire.frame import FrameReader
from tests.simulation.core.network import Connection
from tests.simulation.core.plan import DATA_LOSS_FAULTS, draw_plan
from tests.simulation.core.process import Process
from tests.simulation.core.run import run_world
from tests.simulation.core.violation import Violation as SimViolation
from tests.simulation.core.world import World

CODEC = MessageCodec(ValueCodec(TypeRegistry()))


class Recorder:
    """A hook that records each simulated frame when it is sent, or when it arrives if `late` is true.

    Late records of different connections may be in a different order than the frames were sent.
    """

    def __init__(self, world: World, on_record: Callable[[Record], None], *, late: bool) -> None:
        self._world = world
        self._on_record = on_record
        network: Any = world.network
        self._say_hello = network._say_hello
        self._send = network._send
        self._arrive = network._arrive
        network._say_hello = self.say_hello
        if late:
            network._arrive = self.arrive
        else:
            network._send = self.send
        self._seen: set[tuple[int, bool, int]] = set()
        self._alive: list[Message] = []
        """References to the recorded messages, which keep their `id()` values in `_seen` from being reused."""

    def say_hello(self, process: Process, connection: Connection) -> None:
        if process is connection.dialler:
            for end in (connection.dialler, connection.acceptor):
                self._record(connection, end, CODEC.encode(self._hello(end, "raft")))
                if connection.companion is not None:
                    self._record(connection.companion, end, CODEC.encode(self._hello(end, "actor")))
        self._say_hello(process, connection)

    def _hello(self, process: Process, lane: str) -> Hello:
        server = process.server
        size = self._world.plan.options.expected_size
        configuration = process.raft.configuration
        cluster_id = configuration.cluster_id if configuration is not None else None
        return Hello(
            server.node_id, "casty", server.store_id, process.boot_id, lane, "127.0.0.1:1", size, cluster_id
        )

    def send(self, connection: Connection, there: bool, message: Message) -> None:
        self._record_raft(connection, there, message)
        self._send(connection, there, message)

    def arrive(self, connection: Connection, there: bool, message: Message) -> None:
        mark = (connection.number, there, id(message))
        if mark not in self._seen:
            self._seen.add(mark)
            self._alive.append(message)
            self._record_raft(connection, there, message)
        self._arrive(connection, there, message)

    def _record_raft(self, connection: Connection, there: bool, message: Message) -> None:
        source = connection.dialler if there else connection.acceptor
        self._record(connection, source, CODEC.encode_raft(source.server.node_id, message))

    def _record(self, connection: Connection, source: Process, data: bytes) -> None:
        frames = FrameReader()
        frames.feed(data)
        frame = frames.next_frame()
        assert frame is not None
        target = connection.other(source).server.node_id
        time = self._world.schedule.now / 1000
        self._on_record(Sent(time, connection.number, source.server.node_id, target, frame))


def simulate(seed: int, sent: Callable[[Record], None], arrived: Callable[[Record], None]) -> str:
    """Simulate one seed while recording its frames, and return the simulator's own verdict.

    `sent` gets a record when each frame is sent, and `arrived` gets one when it arrives, unless the network
    reorders messages. Faults that lose synced data are disabled, because they make a correct server violate
    the rules.
    """
    drawn = draw_plan(seed)
    plan = replace(drawn, faults=tuple(kind for kind in drawn.faults if kind not in DATA_LOSS_FAULTS))
    world = World(plan)
    Recorder(world, sent, late=False)
    if not plan.reordering:
        Recorder(world, arrived, late=True)
    try:
        return run_world(world)
    except SimViolation as violation:
        return f"{violation.invariant}: {violation.text}"
