"""The proxy network of one cluster: one relay for each node, and the active faults."""

import asyncio
from collections.abc import Iterable, Iterator
from random import Random

from conformance.harness.proxy.faults import Drop, Fault, Faults
from conformance.harness.proxy.relay import Relay
from conformance.harness.proxy.relayed_connection import RelayedConnection
from conformance.trace.record import Marked
from conformance.trace.store import Trace


class Network:
    """A proxy that forwards all frames between nodes, records them in the trace, and injects faults.

    All randomness comes from `rng`. Adding or removing a fault is also recorded in the trace.
    """

    def __init__(self, trace: Trace, rng: Random) -> None:
        self._trace = trace
        self._faults = Faults(rng)
        self._relays: dict[str, Relay] = {}
        self._served: dict[str, str | None] = {}

    async def listen(self, node: str) -> str:
        """Open a proxy port for `node`, and return the address that others should dial to reach it."""
        assert node not in self._relays, f"{node} already has a listener"
        relay = Relay(self._trace, node, self._served.get(node), faults=self._faults)
        self._relays[node] = relay
        return await relay.start()

    def serve(self, node: str, address: str | None) -> None:
        """Forward new connections for `node` to its real `address`, or refuse them if that is None.

        Existing connections are not affected.
        """
        self._served[node] = address
        if node in self._relays:
            self._relays[node].serve(address)

    def add(self, fault: Fault) -> None:
        """Activate a fault, which applies to all frames that the proxy has not begun to forward."""
        self._faults.add(fault)
        self._mark("fault", str(fault))

    def remove(self, fault: Fault) -> None:
        """Deactivate a fault and release any frames that it holds. Do nothing if it is not active."""
        if fault in tuple(self._faults):
            self._faults.remove(fault)
            self._release(fault)
            self._mark("heal", str(fault))

    def heal(self) -> None:
        """Deactivate all faults. Frames that were already delayed, throttled or dropped are not affected."""
        for fault in self._faults:
            self.remove(fault)

    def unused_actions(self) -> list[str]:
        """Return the names of the fault actions, such as "Drop", that were added but never affected a frame."""
        return [kind.__name__ for kind, has_acted in self._faults.has_acted.items() if not has_acted]

    def partition(self, *groups: Iterable[str]) -> list[Fault]:
        """Drop all frames between nodes in different groups, and return the faults that were added to do so.

        New connections across the partition are accepted but carry no frames. FINs and RSTs are still
        delivered.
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
        """Reset both sides of all connections between nodes `a` and `b`, and return how many there were.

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
        """Reset only `a`'s side of all connections between nodes `a` and `b`, and return how many there were.

        This simulates a lost RST: `a` reconnects while `b` still has the old connection. To make frames from
        `a` arrive late on that connection, hold them, cut, and release them before `a`'s new hello reaches `b`.
        Frames that `b` sends on it are lost. `b` keeps the connection until it times out (PEER-9), a newer one
        replaces it (PEER-7), or `reset` is called.
        """
        found = self._between(a, b)
        self._mark("cut", f"{a}, not {b}: {len(found)} connections")
        for end in [connection.cut(a) for connection in found]:
            await end.gone.wait()
        return len(found)

    async def release(self, fault: Fault) -> int:
        """Deliver the frames that a `Hold` fault is holding, in order, and return how many there were.

        The fault stays active for new frames. This waits for any connection that must be opened to deliver
        them.
        """
        count = self._release(fault)
        self._mark("release", f"{count} frames of {fault}")
        dials = [connection.dialling for connection in self._connections() if connection.dialling is not None]
        await asyncio.gather(*dials, return_exceptions=True)
        return count

    async def close(self) -> None:
        """Reset all proxied connections, and close the proxy's ports."""
        await asyncio.gather(*(relay.close() for relay in self._relays.values()))
        self._relays.clear()

    def _release(self, fault: Fault) -> int:
        directions = [
            route for connection in self._connections() for route in (connection.out, connection.back)
        ]
        return sum(direction.outbox.release(fault) for direction in directions)

    def _connections(self) -> Iterator[RelayedConnection]:
        for relay in self._relays.values():
            yield from tuple(relay.connections)

    def _between(self, a: str, b: str) -> list[RelayedConnection]:
        return [connection for connection in self._connections() if connection.is_between(a, b)]

    def _mark(self, event: str, text: str) -> None:
        self._trace.append(Marked(self._trace.now(), None, event, text))
