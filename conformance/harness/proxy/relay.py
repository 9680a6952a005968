"""A listener that forwards each connection to one target and records its frames.

Without faults it changes nothing: it forwards bytes, FIN, RST and half-closed connections as they are.
"""

import asyncio

from conformance.harness.connection import dial_arguments, split_address, stop_listening
from conformance.harness.proxy.endpoint import Endpoint
from conformance.harness.proxy.faults import Faults
from conformance.harness.proxy.relayed_connection import Recorder, RelayedConnection


class Relay:
    """A proxy port that forwards connections to the node named `listener`, at its real address `target`.

    `faults` decides what happens to each frame. After a frame that exceeds the protocol's size limit, the rest
    of the stream is forwarded as raw bytes.
    """

    def __init__(
        self, trace: Recorder, listener: str, target: str | None = None, *, faults: Faults | None = None
    ) -> None:
        self.trace = trace
        self.listener = listener
        self.faults = faults
        self.connections: set[RelayedConnection] = set()
        self._server: asyncio.Server | None = None
        self.serve(target)

    def serve(self, target: str | None) -> None:
        """Forward future connections to the ``host:port`` in `target`, or reset them if it is None."""
        self._target = target

    async def start(self, listen: str = "127.0.0.1:0") -> str:
        """Start listening and return the bound address. Port 0 selects a free port. May raise `OSError`."""
        host, port = split_address(listen)
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(self._accept, host, port)
        name = self._server.sockets[0].getsockname()
        return f"[{name[0]}]:{name[1]}" if ":" in name[0] else f"{name[0]}:{name[1]}"

    async def close(self) -> None:
        """Stop listening, reset all connections, and wait until their sockets are closed."""
        if self._server is not None:
            await stop_listening(self._server)
        left = list(self.connections)
        for connection in left:
            connection.reset()
        dials = [connection.dialling for connection in left if connection.dialling is not None]
        for dial in dials:
            dial.cancel()
        await asyncio.gather(*dials, return_exceptions=True)
        for connection in left:
            await connection.gone.wait()

    async def dial(self, endpoint: Endpoint) -> None:
        """Connect `endpoint` to the target node. Raise `OSError` if the node is down or unreachable."""
        if self._target is None:
            raise ConnectionRefusedError(f"{self.listener} does not listen")
        loop = asyncio.get_running_loop()
        await loop.create_connection(lambda: endpoint, **dial_arguments(self._target))

    def forget(self, connection: RelayedConnection) -> None:
        """Stop tracking a connection whose sockets have both closed."""
        self.connections.discard(connection)

    def _accept(self) -> Endpoint:
        connection = RelayedConnection(self)
        self.connections.add(connection)
        return connection.dialler_end
