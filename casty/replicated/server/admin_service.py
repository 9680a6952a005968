"""`$replicas`, an actor on every member: it lists the keys of replicated actors, and answers operators (spec
REPLICA-11, REPLICA-12, REPAIR-1)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import chain, islice, starmap
from typing import Any, Final

from casty.actor import Context
from casty.base.addresses import actor_type_of, has_key
from casty.base.sorted_map import SortedMap, end_of
from casty.base.text import shown
from casty.errors import CastyError, SerializationError
from casty.log.calls.log_service import refusal_of
from casty.log.host import RaftHost
from casty.network.roles import OPERATIONS
from casty.raft.types import Millis
from casty.remote.service import Service
from casty.replicated.admin import inspection
from casty.replicated.admin.inspection import (
    DEAD_MARK,
    VALUE_BYTES_MAX,
    job_item,
    message_item,
    timer_item,
    value_or_size,
)
from casty.replicated.admin.repairs import Ranges
from casty.replicated.jobs.queue_view import StoredQueue, figures_of_jobs
from casty.replicated.leader.pipeline import Job
from casty.replicated.protocol import job_messages
from casty.replicated.protocol.lease_messages import PREFIX as LEASES
from casty.replicated.protocol.requests import ACTOR
from casty.replicated.scheduling.scheduler import Kind
from casty.replicated.server.engine import Engine
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import (
    ACTORS,
    BUILT_IN,
    DEAD,
    OUTBOX,
    TIMERS,
    OutboxMessage,
    TimerRecord,
)
from casty.replicated.store.pauses import Pauses
from casty.replicated.store.state_machine import STAMP_BYTES
from casty.values.packing import unpack

PAGE_SIZE = 1000
"""So many keys are one step of the scheduler, and one answer."""

ITEMS_MAX: Final = 100
"""The maximum length of each list in an answer to an operator."""

CHANNELS_MAX: Final = 10_000
"""So many channels are searched for the oldest ones."""

_QUEUE_TIMERS: Final = TIMERS + job_messages.PREFIX.encode()

type Message = dict[str, Any]


def outbox_status(data: SortedMap, now: Millis) -> Message:
    """How many messages, timers and dead letters are stored, and the seconds since the oldest message was
    sent that is not held."""
    parts = chain.from_iterable(starmap(data.parts, Pauses.of(data).free_ranges(OUTBOX)))
    oldest = min((min(values) for _, values in parts if values), default=None)
    return {
        "waiting": data.count(OUTBOX),
        "age": 0.0 if oldest is None else max(0, now - store_keys.time_of(oldest)) / 1000,
        "timers": data.count(TIMERS) - data.count(_QUEUE_TIMERS),
        "dead": data.count(DEAD),
    }


def waiting_work(replicas: Engine) -> Message:
    """The `outbox_status` of a member, with the seconds for which its oldest timer has been due."""
    now = replicas.clock.now()
    return outbox_status(replicas.store.data, now) | {"overdue": replicas.timers.overdue_seconds(now)}


class ReplicaService(Service):
    """Works on many requests at the same time."""

    def __init__(self, host: RaftHost, replicas: Engine) -> None:
        super().__init__()
        self._host = host
        self._replicas = replicas

    @property
    def _data(self) -> SortedMap:
        return self._replicas.store.data

    async def receive(self, msg: Message, ctx: Context[Message]) -> None:
        self.reply_later(ctx, self._answer(msg))

    async def _answer(self, request: Message) -> Message:
        repairs = self._replicas.repairs
        try:
            match request:
                case {"op": "keys", "name": str(name), "prefix": str(prefix), "after": str() | None as after}:
                    return await self._read(partial(self._keys, name, prefix, after))
                case {"op": "namesakes", "type": str(kind)}:
                    return await self._read(lambda: self._replicas.namesakes.answer(self._data, kind))
                case {"op": "show", "actor": str(address)}:
                    return await self._read(partial(self._show, address))
                case {"op": "outbox"}:
                    self._host.proposals.require_leading()
                    return await self._read(self._outbox)
                case {"op": "top"}:
                    await self._replicas.reads.barrier()
                    return await self._replicas.top()
                case {"op": "jobs", "class": str() | None as name}:
                    return await self._read(partial(self._jobs, name))
                case {"op": "reads", "keys": list()}:
                    return {"reads": self._replicas.check.reads(request["keys"])}
                case {"op": "migrate", "name": str(name), "begin": bool(begins)}:
                    return await self._migrate(_checked_name(_of_user(name)), begins=begins)
                case {"op": "erase"}:
                    return await self._replicas.erasure.run()
                case {"op": "cancel", "id": str(name)}:
                    return {"found": await self._repair(partial(repairs.cancel, name))}
                case {"op": "retry" | "drop" as op, "id": str(name)}:
                    return {"found": await self._change(name, is_retry=op == "retry")}
                case {"op": "count"}:
                    return await self._read(partial(self._count, request))
                case {"op": "delete" | "retry_all" | "drop_all" as op, "start": bytes(start)}:
                    return await self._change_all(op, request, start)
                case {"op": "set", "actor": str(address), "attribute": str(name), "value": bytes(value)}:
                    await self._require_leading()
                    force = request.get("force") is True
                    answer = await repairs.set(_of_user(address), name, value, force=force)
                    return answer | {
                        "old": answer.get("old") and value_or_size(answer["old"], 64 * VALUE_BYTES_MAX)
                    }
                case {"op": "pause" | "resume" as op, "name": str(name)}:
                    name = name and _checked_name(_of_user(name))
                    return await self._repair(partial(repairs.pause, name, is_paused=op == "pause"))
                case {"op": "leases", "prefix": str(prefix)}:
                    return await self._read(partial(self._leases, prefix))
                case {"op": "break", "name": str(name), "token": int(token)}:
                    return {"found": await self._repair(partial(repairs.break_lease, name, token))}
                case _:
                    ops = ", ".join(OPERATIONS[ACTOR])
                    raise SerializationError(
                        f"{ACTOR} takes the ops {ops} with their fields, not {shown(request)}"
                    )
        except CastyError as error:
            return refusal_of(error)

    async def _read(self, read: Callable[[], Message]) -> Message:
        await self._replicas.reads.barrier()
        return await self._replicas.scheduler.run(Kind.QUERIES, read)

    async def _require_leading(self) -> None:
        self._host.proposals.require_leading()
        await self._replicas.reads.barrier()

    async def _repair[T](self, job: Job[T]) -> T:
        await self._require_leading()
        return await self._replicas.leader.change(job)

    async def _migrate(self, name: str, *, begins: bool) -> Message:
        migrations = self._replicas.migrations
        await self._require_leading()
        if begins:
            if refusal := migrations.refusal(name):
                return {"refusal": refusal}
            await self._replicas.leader.change(partial(migrations.begin, name))
        return migrations.progress(self._data, name)

    def _count(self, request: Message) -> Message:
        """How many actors and dead letters a request selects."""
        data = self._data
        actors, letters = (
            sum(data.count_range(start, stop) for start, stop in _selected(space, request))
            for space in (ACTORS, DEAD)
        )
        return {"actors": actors, "letters": letters, "until": self._replicas.store.stamp}

    async def _change_all(self, op: str, request: Message, start: bytes) -> Message:
        repairs, until = self._replicas.repairs, request.get("until")
        if op == "delete":
            _of_user(request.get("actor") or request.get("name"))
            change, ranges = repairs.delete, _selected(ACTORS, request)
            until = None
        elif isinstance(until, bytes):  # without it, a letter that fails again would be sent again without end
            change, ranges = repairs.send_again if op == "retry_all" else repairs.drop, _selected(DEAD, request)
        else:
            raise SerializationError(f"until is {shown(until)}; expected that of the answer to the op count")
        await self._require_leading()
        return (await repairs.change_all(change, ranges, start, until))._asdict()

    def _leases(self, prefix: str) -> Message:
        data, head = self._data, store_keys.actor_key(LEASES)
        leases: list[Message] = []
        for key, record in islice(data.with_prefix(head + prefix.encode()), ITEMS_MAX):
            state: dict[str, Any] = store_keys.attributes_of(record)
            fields = {name: unpack(state[name]) for name in ("holder", "token", "millis")}
            leases.append({"name": key[len(head) :].decode(), **fields})
        return {"leases": leases, "count": data.count(head + prefix.encode())}

    def _keys(self, name: str, prefix: str, after: str | None) -> Message:
        """The next page of keys."""
        data, head = self._data, store_keys.actor_key(f"{name}/")
        first = head + prefix.encode()
        start = first if after is None else max(first, head + after.encode() + b"\0")
        keys = [key[len(head) :].decode() for key, _ in islice(data.items(start, end_of(first)), PAGE_SIZE)]
        has_empty_key = after is None and not prefix and data.get(store_keys.actor_key(name)) is not None
        return {"keys": ["", *keys] if has_empty_key else keys}

    def _show(self, address: str) -> Message:
        if not store_keys.is_address(address):
            return {"version": None}
        data = self._data
        record = data.get(store_keys.actor_key(address))
        letters = inspection.dead_letters(data, address)
        # An actor whose first message failed has a dead letter, but no record.
        if record is None and not letters.count():
            return {"version": None}
        timers = inspection.timers(data, address)
        jobs = inspection.actor_jobs(data, address, self._replicas.clock.now())
        return {
            "version": store_keys.id_of(store_keys.version_of(record)) if record else None,
            "attributes": self._attributes(address, record) if record else {},
            "timers": list(timers.page(ITEMS_MAX)),
            "timer_count": timers.count(),
            "jobs": list(jobs.page(ITEMS_MAX)),
            "job_count": jobs.count(),
            "letters": list(letters.page(ITEMS_MAX)),
            "letter_count": letters.count(),
        }

    def _attributes(self, address: str, record: bytes) -> Message:
        attributes: Message = {}
        for name, stored in store_keys.attributes_of(record).items():
            if isinstance(stored, bytes):
                attributes[name] = value_or_size(stored, 64 * VALUE_BYTES_MAX)
            else:
                rows = inspection.table_rows(self._data, address, stored)
                attributes[name] = {"size": rows.count(), "rows": list(rows.page(ITEMS_MAX))}
        return attributes

    def _outbox(self) -> Message:
        letters = list(inspection.all_dead_letters(self._data).page(ITEMS_MAX))
        waiting = sorted(
            [*self._waiting_timers(), *self._channels()], key=lambda item: (not item["problem"], item["time"])
        )
        return waiting_work(self._replicas) | {"channels": waiting[:ITEMS_MAX], "letters": letters}

    def _jobs(self, name: str | None) -> Message:
        """The figures of all classes, and the first jobs of one."""
        data, now = self._data, self._replicas.clock.now()
        answer: Message = {"classes": figures_of_jobs(data, now), "jobs": [], "letters": []}
        for queue in StoredQueue.all_in(data):
            if queue.name == name:
                answer["jobs"] = [job_item(job, now) for job in queue.oldest()]
                answer["letters"] = list(inspection.dead_letters(data, queue.address).page(ITEMS_MAX))
        return answer

    def _waiting_timers(self) -> list[Message]:
        """The timers that cannot run."""
        problems = islice(self._replicas.timers.problems.items(), ITEMS_MAX)
        timers = [(TimerRecord.find(key, self._data.get), problem) for key, problem in problems]
        return [timer_item(each) | {"timer": True, "size": 1, "problem": why} for each, why in timers if each]

    def _channels(self) -> list[Message]:
        """The first message of each channel. Those with a problem come first, then the oldest."""
        data, problems = self._data, self._replicas.outbox.problems
        pauses = Pauses.of(data)
        prefixes, start = dict.fromkeys(islice(problems, ITEMS_MAX)), OUTBOX
        while len(prefixes) < CHANNELS_MAX and (key := data.first(OUTBOX, start)) is not None:
            prefixes[key if key in problems else key[:-STAMP_BYTES]] = None
            start = end_of(key[:-STAMP_BYTES])
        firsts = [(prefix, key, data.get(key) or b"") for prefix in prefixes if (key := data.first(prefix))]
        firsts.sort(key=lambda first: (first[0] not in problems, store_keys.time_of(first[2])))
        return [
            message_item(key, OutboxMessage.decode(value))
            | {"timer": False, "size": data.count(prefix), "problem": problems.get(prefix, "")}
            | {"held": pauses.holds(store_keys.address_in(key))}
            for prefix, key, value in firsts[:ITEMS_MAX]
        ]

    async def _change(self, name: str, *, is_retry: bool) -> bool:
        """Sends a dead letter again, or drops it, a waiting message or a timer."""
        await self._require_leading()
        spaces = (DEAD,) if name.startswith(DEAD_MARK) else () if is_retry else (OUTBOX, TIMERS)
        if (key := await self._find(name.removeprefix(DEAD_MARK), spaces)) is None:
            return False
        repairs = self._replicas.repairs
        return await self._replicas.leader.change(
            partial(repairs.send_again if is_retry else repairs.drop, key)
        )

    async def _find(self, name: str, spaces: tuple[bytes, ...]) -> bytes | None:
        if (stamp := store_keys.stamp_of(name)) is None:
            return None
        data = self._data.copy()
        data.delete(_QUEUE_TIMERS, end_of(_QUEUE_TIMERS))  # without its timer, a job would never end
        for space in spaces:
            for keys, _ in data.parts(space, end_of(space)):
                if found := await self._replicas.scheduler.run(
                    Kind.QUERIES, partial(_ending_with, keys, stamp)
                ):
                    return found[0]
        return None


def _of_user(address: object) -> str:
    """Raises SerializationError for a lease, a job queue, and what no actor can be called."""
    if not isinstance(address, str) or actor_type_of(address) in BUILT_IN or not store_keys.is_address(address):
        raise SerializationError(f"{shown(address)} is not the name of replicated actors of the application")
    return address


def _checked_name(name: str) -> str:
    if has_key(name) or not store_keys.is_address(name):
        raise SerializationError(f"the name is {shown(name)}; expected one that `replicate` got, without a key")
    return name


def _selected(space: bytes, request: Message) -> Ranges:
    """The actors, or the dead letters for them: of one address, of a name and a prefix, or all."""
    match request:
        case {"actor": str(address)} if store_keys.is_address(address):
            return [(key := space + address.encode(), key + b"\1")]
        case {"name": str(name), "prefix": str(prefix)} if "\0" not in prefix and "actor" not in request:
            return store_keys.ranges_with(space, _checked_name(name), prefix)
        case _ if request.keys().isdisjoint(("actor", "name", "prefix")):
            return [(space, end_of(space))]
        case _:
            raise SerializationError(
                f"the request is {shown(request)}; expected an actor, or a name and a prefix"
            )


def _ending_with(keys: list[bytes], stamp: bytes) -> list[bytes]:
    return [key for key in keys if key.endswith(stamp)]
