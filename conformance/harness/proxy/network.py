"""The proxy network of one cluster: one relay for each node, and the active faults."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from random import Random

from conformance.harness.proxy.faults import Drop, Fault, Faults
from conformance.harness.proxy.relay import Relay
from conformance.harness.proxy.relayed_connection import RelayedConnection
from conformance.trace.record import Marked
from conformance.trace.store import Trace


class Network:
    """Forwards all frames between the nodes, records them in the trace, and applies the active faults.

    All randomness comes from `rng`. The trace also records each change of the faults.
    """

    def __init__(self, trace: Trace, rng: Random) -> None:
        self._trace = trace
        self._faults = Faults(rng)
        self._relays: dict[str, Relay] = {}
        self._served: dict[str, str | None] = {}

    async def listen(self, node: str) -> str:
        """Starts to listen for this node and returns the address for others. Call it before the node starts."""
        assert node not in self._relays, f"{node} has a listener already"
        relay = Relay(self._trace, node, self._served.get(node), faults=self._faults)
        self._relays[node] = relay
        return await relay.start()

    def serve(self, node: str, address: str | None) -> None:
        """Sets the address of the node itself for new connections; None refuses them. Open connections stay."""
        self._served[node] = address
        if node in self._relays:
            self._relays[node].serve(address)

    def add(self, fault: Fault) -> None:
        """Activates a fault, also for frames that have partly arrived."""
        self._faults.add(fault)
        self._mark("fault", str(fault))

    def remove(self, fault: Fault) -> None:
        """Removes a fault and releases what it holds. Does nothing if it is not active."""
        if fault in tuple(self._faults):
            self._faults.remove(fault)
            self._release(fault)
            self._mark("heal", str(fault))

    def heal(self) -> None:
        """Removes all faults. Frames that are already delayed, split or lost stay so."""
        for fault in self._faults:
            self.remove(fault)

    def idle_actions(self) -> list[str]:
        """The kinds of faults that were added, and have never affected a frame."""
        return [kind.__name__ for kind, has_acted in self._faults.has_acted.items() if not has_acted]

    def partition(self, *groups: Iterable[str]) -> list[Fault]:
        """Drops all frames between nodes of different groups; returns the faults that do it.

        New connections between them are accepted, but no frame passes. The ends of connections are delivered.
        """
        sets = [tuple(group) for group in groups]
        faults = [
            Fault(Drop(), source, target)
            for here in sets
            for there in sets
            if here is not there
            for source in here
            for target in there
        ]
        for fault in faults:
            self.add(fault)
        return faults

    async def reset(self, a: str, b: str) -> int:
        """Resets all connections between two nodes, on both sides. Waits until they are closed; returns their
        number.

        Held or delayed frames are lost. Connections whose hello has not been read stay open.
        """
        found = self._between(a, b)
        self._mark("reset", f"{a} and {b}: {len(found)} connections")
        for connection in found:
            connection.reset()
        for connection in found:
            await connection.gone.wait()
        return len(found)

    async def cut(self, a: str, b: str) -> int:
        """Resets all connections between a and b, but only on a's side. Returns their number.

        This simulates a network that loses the RST: a dials again while b still has the old connection. Held
        or delayed frames from a can then arrive late on it: hold, cut, release. Frames from b on the old
        connection are lost. b keeps it until it notices the silence (PEER-9) or gets a newer connection
        (PEER-7), or until `reset`. So release late frames before a's new hello reaches b.
        """
        found = self._between(a, b)
        self._mark("cut", f"{a}, not {b}: {len(found)} connections")
        for end in [connection.cut(a) for connection in found]:
            await end.gone.wait()
        return len(found)

    async def release(self, fault: Fault) -> int:
        """Releases the frames that this fault holds now, in order; returns their number. It still holds new
        ones.

        Waits for connections that must be dialled first, so that the frames have been sent on return.
        """
        count = self._release(fault)
        self._mark("release", f"{count} frames of {fault}")
        dials = [connection.dialling for connection in self._connections() if connection.dialling is not None]
        await asyncio.gather(*dials, return_exceptions=True)
        return count

    async def close(self) -> None:
        """Resets all connections and stops listening."""
        await asyncio.gather(*(relay.close() for relay in self._relays.values()))
        self._relays.clear()

    def _release(self, fault: Fault) -> int:
        directions = [way for connection in self._connections() for way in (connection.out, connection.back)]
        return sum(direction.outbox.release(fault) for direction in directions)

    def _connections(self) -> Iterator[RelayedConnection]:
        for relay in self._relays.values():
            yield from tuple(relay.connections)

    def _between(self, a: str, b: str) -> list[RelayedConnection]:
        return [connection for connection in self._connections() if connection.is_between(a, b)]

    def _mark(self, event: str, text: str) -> None:
        self._trace.append(Marked(self._trace.now(), None, event, text))
