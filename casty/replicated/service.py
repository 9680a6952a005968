"""`$replicas`, an actor on every member: it answers queries of other nodes, and requests of operators (spec
REPLICA-11, REPLICA-12)."""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import Any, Final

from casty.actor import Context
from casty.base.sorted_map import SortedMap, end_of
from casty.base.text import shown
from casty.cluster.admin import outbox_status
from casty.errors import CastyError, NotExecutedError, SerializationError
from casty.log.host import RaftHost
from casty.log.log_service import refusal_of
from casty.log.requests import REPLICAS
from casty.remote.service import Service
from casty.replicated import layout
from casty.replicated.deliveries import Deliveries
from casty.replicated.layout import DEAD, OUTBOX, TIMERS, Channel, Letter
from casty.replicated.leader import Runner
from casty.replicated.reads import Message, Reads
from casty.replicated.sessions import Status
from casty.replicated.store import VERSION_BYTES
from casty.replicated.table import split_row

ITEMS_MAX: Final = 100
VALUE_BYTES_MAX: Final = 16_384
"""An answer for an operator has so many rows, timers, channels or dead letters. Of a larger value it has only
the size."""

DEAD_MARK: Final = "d"
"""Begins the id of a dead letter. A timer that repeats has the same stamp as its dead letter."""

CHANNELS_MAX: Final = 10_000
"""So many channels are searched for those with a problem."""


class ReplicaService(Service):
    """Works on many requests at the same time."""

    def __init__(self, host: RaftHost, reads: Reads, runner: Runner, deliveries: Deliveries) -> None:
        super().__init__()
        self._host = host
        self._reads = reads
        self._runner = runner
        self._deliveries = deliveries

    @property
    def _data(self) -> SortedMap:
        return self._host.applier.machines.actors.data

    async def receive(self, msg: Message, ctx: Context[Message]) -> None:
        self.reply_later(ctx, self._answer(msg))

    async def _answer(self, request: Message) -> Message:
        try:
            match request:
                case {"op": "query", "command": bytes()}:
                    return await self._reads.answer(request)
                case {"op": "keys", "name": str(), "prefix": str(), "after": str() | None}:
                    return await self._reads.answer(request)
                case {"op": "show", "actor": str(address)}:
                    await self._reads.barrier()
                    return self._show(address)
                case {"op": "outbox"}:
                    self._host.proposals.require_leading()
                    await self._reads.barrier()
                    return {**outbox_status(self._host), "channels": self._channels(), "letters": self._dead()}
                case {"op": "retry" | "drop" as op, "id": str(name)}:
                    return {"found": await self._change(name, is_retry=op == "retry")}
                case _:
                    ops = "query, keys, show, outbox, retry and drop with their fields"
                    raise SerializationError(f"{REPLICAS} takes the ops {ops}, not {shown(request)}")
        except CastyError as error:
            return refusal_of(error)

    def _show(self, address: str) -> Message:
        data = self._data
        if (record := data.get(layout.actor_key(address))) is None:
            return {"version": None}
        attributes: dict[str, object] = {}
        for name, stored in layout.attributes_of(record).items():
            if isinstance(stored, bytes):
                attributes[name] = _short(stored, 64 * VALUE_BYTES_MAX)
            else:
                prefix = layout.table_prefix(address, stored)
                rows = [
                    list(map(_short, split_row(row))) for _, row in islice(data.with_prefix(prefix), ITEMS_MAX)
                ]
                attributes[name] = {"size": data.count(prefix), "rows": rows}
        prefix = layout.prefix_of(TIMERS, address)
        timers = [_item(key, value, "interval") for key, value in islice(data.with_prefix(prefix), ITEMS_MAX)]
        return {
            "version": layout.id_of(record[:VERSION_BYTES]),
            "attributes": attributes,
            "timers": sorted(timers, key=lambda timer: timer["time"]),
            "timer_count": data.count(prefix),
        }

    def _channels(self) -> list[Message]:
        """The first message of each channel, and the first timer of each actor whose timers wait. Those with a
        problem come first, then the oldest."""
        data, ahead = self._data, self._runner.ahead
        problems = {channel.prefix(): text for channel, text in self._deliveries.problems.items()}
        problems |= ahead.problems if ahead is not None else {}
        prefixes, start = dict.fromkeys(islice(problems, ITEMS_MAX)), OUTBOX
        while len(prefixes) < CHANNELS_MAX and (key := data.first(OUTBOX, start)) is not None:
            prefixes[key[:-VERSION_BYTES]], start = None, end_of(key[:-VERSION_BYTES])
        firsts = [
            (prefix not in problems, value[: layout.TIME_BYTES], prefix, key, value)
            for prefix in prefixes
            for key, value in _first_of(data, prefix)
        ]
        return [
            _item(key, value) | {"size": data.count(prefix), "problem": problems.get(prefix, "")}
            for _, _, prefix, key, value in sorted(firsts)[:ITEMS_MAX]
        ]

    def _dead(self) -> list[Message]:
        return [_item(key, value, "error") for key, value in islice(self._data.with_prefix(DEAD), ITEMS_MAX)]

    async def _change(self, name: str, *, is_retry: bool) -> bool:
        """Sends a dead letter again, or drops it, a waiting message or a timer."""
        self._host.proposals.require_leading()
        await self._reads.barrier()
        spaces = (DEAD,) if name.startswith(DEAD_MARK) else () if is_retry else (OUTBOX, TIMERS)
        if (key := await self._find(name.removeprefix(DEAD_MARK), spaces)) is None:
            return False
        applied = await self._runner.change(
            lambda ahead: ahead.send_again(key) if is_retry else ahead.remove(key)
        )
        if applied.index and applied.response.status is not Status.OK:
            raise NotExecutedError("the leader has changed meanwhile")
        return applied.response.status is Status.OK

    async def _find(self, name: str, spaces: tuple[bytes, ...]) -> bytes | None:
        if (stamp := layout.stamp_of(name)) is None:
            return None
        data = self._data.copy()
        for space in spaces:
            for keys, _ in data.parts(space, end_of(space)):
                if found := [key for key in keys if key.endswith(stamp)]:
                    return found[0]
                await asyncio.sleep(0)
        return None


def _first_of(data: SortedMap, prefix: bytes) -> list[tuple[bytes, bytes]]:
    """The first message of a channel, or the earliest timer of an actor; empty if there is none."""
    if prefix.startswith(TIMERS):
        return sorted(data.with_prefix(prefix), key=lambda item: item[1])[:1]
    key = data.first(prefix)
    return [] if key is None else [(key, data.get(key) or b"")]


def _item(key: bytes, value: bytes, detail: str = "") -> dict[str, Any]:
    letter, owner = Letter.decode(value), layout.owner_of(key)
    channel = Channel(owner, "", owner) if key.startswith(TIMERS) else Channel.of(key)
    item = {
        "id": (DEAD_MARK if key.startswith(DEAD) else "") + layout.id_of(key),
        "time": letter.time,
        "message": _short(letter.message),
        **channel._asdict(),
    }
    return item | ({detail: letter.detail} if detail else {"timer": key.startswith(TIMERS)})


def _short(value: bytes, limit: int = VALUE_BYTES_MAX) -> bytes | int:
    return value if len(value) <= limit else len(value)
