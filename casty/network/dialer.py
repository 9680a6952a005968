"""Connects to a host by the first of its addresses that answers (after RFC 8305).

A name may have many addresses, and each may fail in another way: it refuses, drops packets, hangs in TLS, or
never sends a hello. So the next attempt begins shortly after the last one, the first success wins, and
addresses that failed are tried last the next time.

asyncio's own `happy_eyeballs_delay` is not enough. It looks names up in the loop's few threads, which a process
waits for at exit, and a TLS handshake that hangs blocks all other addresses.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections import OrderedDict
from collections.abc import Callable, Container, Coroutine, Iterable, Sequence
from functools import partial
from itertools import chain, count, zip_longest
from typing import Any, cast

from casty.base.threads import run_in_thread
from casty.network.address import Address

NEXT_AFTER = 0.25
"""Seconds until the next address is tried as well (RFC 8305 section 5)."""

ADDRESSES_MAX = 4
"""Limit of addresses of one host in one attempt. The others follow when these have failed."""

REMEMBERED_MAX = 1024
"""Limit of hosts whose failed addresses are remembered, and of finished DNS lookups that were not used."""


class Dialer:
    """Connects to hosts, and remembers which of their addresses failed."""

    def __init__(self) -> None:
        self._lookups: dict[Address, asyncio.Future[list[Any]]] = {}
        """DNS lookups by host: running ones, and those that ended after the attempt that began them."""
        self._failed: OrderedDict[Address, dict[str, int]] = OrderedDict()
        """The addresses of each host. A higher number means a later failure, and 0 means none."""
        self._order = count(1)

    async def connect(
        self, address: Address, seconds: float, context: ssl.SSLContext | None, via: Address | None = None
    ) -> asyncio.Transport:
        """A new connection, with TLS if `context` is given. It reads nothing before `attach_protocol`.

        `via` selects one IP address of the host. Without it, a name is resolved again on every call.

        Raises OSError (including ssl.SSLError and TimeoutError), and ValueError for an invalid host name.
        """
        stage = f"looking up {address.host}"
        try:
            async with asyncio.timeout(seconds):
                targets = [via] if via else self._in_order(address, await self.resolve(address))
                stage = f"connecting to {', '.join(target.host for target in targets)}"
                attempts = [partial(self._attempt, address, target, context) for target in targets]
                return await first_of(attempts, NEXT_AFTER, _abort)
        except TimeoutError:
            raise TimeoutError(f"{stage} took longer than {seconds:g} s") from None

    def record_failure(self, address: Address, host: str) -> None:
        """Notes that the connection to this address failed: it leads to no node that this one can talk to."""
        self._failures(address)[host] = next(self._order)

    def has_alternatives(self, address: Address) -> bool:
        """Whether the name had several IP addresses when it was last dialed."""
        return len(self._failed.get(address, ())) > 1

    def has_untried(self, address: Address, besides: str) -> bool:
        """Whether the name has an IP address, other than `besides`, that has not failed yet."""
        failures = self._failed.get(address, {})
        return address.is_name and any(host != besides and not failed for host, failed in failures.items())

    def _failures(self, address: Address) -> dict[str, int]:
        hosts = self._failed.setdefault(address, {})
        self._failed.move_to_end(address)
        if len(self._failed) > REMEMBERED_MAX:
            self._failed.popitem(last=False)
        return hosts

    async def _attempt(
        self, address: Address, target: Address, context: ssl.SSLContext | None
    ) -> asyncio.Transport:
        name = address.host if context is not None else None
        loop = asyncio.get_running_loop()
        try:
            transport, _ = await loop.create_connection(
                _PausedProtocol, *target, ssl=context, server_hostname=name
            )
        except BaseException:
            self.record_failure(address, target.host)
            raise
        return transport

    # --------------------------------------------------------------------------------------------- addresses

    async def resolve(self, address: Address) -> list[Address]:
        """The addresses of a host.

        DNS lookups run in threads of their own. Each may take long, and invented names must neither use up the
        loop's few threads nor delay the end of the process (spec PEER-5). If an attempt ends before its lookup,
        the next one uses the result. So a name that hangs has one thread, and a slow name is reached in the
        end.
        """
        if not address.is_name:
            return [address]
        lookup = self._lookups.get(address)
        if lookup is None:
            self._drop_old_lookups()
            look_up = partial(socket.getaddrinfo, *address, type=socket.SOCK_STREAM)
            try:
                lookup = run_in_thread(look_up)
            except RuntimeError:  # no thread can start while the interpreter exits, but a client still sends
                return [Address(str(target[0]), address.port) for *_, target in look_up()]
            lookup.add_done_callback(_retrieve_exception)
            self._lookups[address] = lookup
        try:
            found = await asyncio.shield(lookup)
        finally:
            if lookup.done() and self._lookups.get(address) is lookup:
                del self._lookups[address]
        return [Address(str(target[0]), address.port) for *_, target in found]

    def _drop_old_lookups(self) -> None:
        if len(self._lookups) >= REMEMBERED_MAX:
            for address in [address for address, lookup in self._lookups.items() if lookup.done()]:
                del self._lookups[address]

    def _in_order(self, address: Address, targets: Sequence[Address]) -> list[Address]:
        """The addresses to try now: IPv4 and IPv6 alternate, and failed ones come last."""
        failed = self._failures(address)
        for target in targets:
            failed.setdefault(target.host, 0)
        for host in failed.keys() - {target.host for target in targets}:
            del failed[host]  # DNS no longer lists it
        return sorted(interleaved(targets), key=lambda target: failed.get(target.host, 0))[:ADDRESSES_MAX]


def describe_failure(address: Address, error: Exception) -> str:
    """Why `Dialer.connect` has failed, for people."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{address} cannot be a peer: its certificate is not trusted: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return f"TLS with {address} fails: {error}; check that the node there uses TLS"
    return f"{address} cannot be reached: {_reason(error)}"


def _reason(error: Exception) -> str:
    """The system's error text. asyncio replaces it by the arguments of the call."""
    said = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    if isinstance(error, OSError) and error.errno and said.startswith("Connect call failed"):
        return os.strerror(error.errno)
    return said or type(error).__name__


def _abort(transport: asyncio.Transport) -> None:
    transport.abort()  # `asyncio.Transport.abort` itself is abstract


def unconnected(targets: Sequence[Address], connected: Container[Address]) -> list[Address]:
    """Select the IP addresses of a name that may lead to nodes which are not connected yet.

    If one address family is in use, the other is skipped: it lists the same dual-stack nodes again.
    """
    families = {":" in target.host for target in targets if target in connected}
    others = [target for target in targets if target not in connected]
    return [target for target in others if not families or (":" in target.host) in families]


def interleaved(targets: Sequence[Address]) -> list[Address]:
    """The same addresses, with IPv4 and IPv6 alternating (RFC 8305 section 4)."""
    families: dict[bool, list[Address]] = {}
    for target in dict.fromkeys(targets):
        families.setdefault(":" in target.host, []).append(target)
    return [target for target in chain.from_iterable(zip_longest(*families.values())) if target is not None]


async def first_of[T](
    attempts: Iterable[Callable[[], Coroutine[Any, Any, T]]], delay: float, discard: Callable[[T], object]
) -> T:
    """The result of the attempt that succeeds first.

    Each attempt begins `delay` seconds after the one before, or when one has failed. After a success the others
    are cancelled. If one of them succeeds at the same moment, `discard` gets its result. If all fail, the most
    informative error is raised: a TLS error, else the first.
    """
    waiting = list(reversed(list(attempts)))
    running: list[asyncio.Task[T]] = []
    errors: list[OSError] = []
    won: list[T] = []
    try:
        while waiting or running:
            if waiting:
                running.append(asyncio.create_task(waiting.pop()()))
            await asyncio.wait(running, timeout=delay if waiting else None, return_when=asyncio.FIRST_COMPLETED)
            while not won and any(task.done() for task in running):
                task = next(task for task in running if task.done())
                running.remove(task)
                try:
                    won.append(task.result())
                except OSError as error:
                    errors.append(error)
            if won:
                return won[0]
    finally:
        for task in running:
            task.add_done_callback(partial(_discard_result, discard))
            task.cancel()
        try:
            if running:
                await asyncio.wait(running)
        except asyncio.CancelledError:
            for result in won:
                discard(result)
            raise
    raise min(errors, key=_error_rank, default=OSError("the name has no address"))


def _discard_result[T](discard: Callable[[T], object], attempt: asyncio.Task[T]) -> None:
    """Discards the result of an attempt that succeeded although it was cancelled."""
    if not attempt.cancelled() and attempt.exception() is None:
        discard(attempt.result())


def _error_rank(error: OSError) -> int:
    ranks = (ssl.SSLCertVerificationError, ssl.SSLError)
    return next((rank for rank, kind in enumerate(ranks) if isinstance(error, kind)), len(ranks))


def attach_protocol(transport: asyncio.Transport, protocol: asyncio.BufferedProtocol) -> None:
    """Gives a connection of `Dialer.connect` to its protocol. Raises OSError if the connection has ended."""
    if transport.is_closing():
        raise ConnectionResetError("the connection was closed at once")
    early = cast("_PausedProtocol", transport.get_protocol()).early
    transport.set_protocol(protocol)
    protocol.connection_made(transport)
    while early:
        room = memoryview(protocol.get_buffer(-1))
        size = min(len(room), len(early))
        room[:size] = early[:size]
        protocol.buffer_updated(size)
        early = early[size:]
    if not transport.is_closing():
        transport.resume_reading()


class _PausedProtocol(asyncio.Protocol):
    """The protocol of a connection until one of several attempts has won. It writes nothing, and reads no more
    than it must: uvloop begins to read after `connection_made`, whatever that has said."""

    def __init__(self) -> None:
        self.early = b""
        """What was read, for the next protocol."""
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.pause_reading()

    def data_received(self, data: bytes) -> None:
        self.early += data
        assert self._transport is not None, "a connection is made before it is read"
        self._transport.pause_reading()


def _retrieve_exception(lookup: asyncio.Future[list[Any]]) -> None:
    if not lookup.cancelled():
        lookup.exception()  # marks it as seen: its attempt may have ended
