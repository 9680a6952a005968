"""The golden vectors for replicated actors, run against the store and the dictionary of `casty node`."""

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, NamedTuple

import pytest

from casty import (
    DistributedActorSystem,
    Done,
    Failed,
    Job,
    JobContext,
    ReplicatedActor,
    ReplicatedContext,
    Table,
)
from casty.cli.node.kv import KeyValue, checked
from casty.errors import ProtocolError, SerializationError
from casty.raft.types import Entry, EntryKind, Index, Millis, Term
from casty.raft_host.apply.sessions import Sessions
from casty.raft_host.apply.snapshot_format import SnapshotData, read_chunks, read_contents
from casty.raft_host.command_headers import split_header
from casty.raft_host.entries import is_batch, value_of
from casty.replicated.api.table_keys import sort_key
from casty.replicated.protocol.requests import RequestFrame, decode_answers
from casty.replicated.store import ids as store_ids
from casty.replicated.store import keys as store_keys
from casty.replicated.store.state_machine import REVISION_BYTES, Batch, Store, Writes
from casty.serialization.packing import pack
from casty.testing import Cluster
from tests.replicated.inside import engine_of, stored
from tests.wire.nodes import value_codec
from tests.wire.vectors import SPEC, VALID, Vector, id_of, plain

VECTORS: list[Vector] = json.loads((SPEC / "vectors" / "replicas.json").read_text(encoding="utf-8"))["vectors"]
BY_ID = {vector["id"]: vector for vector in VECTORS}


def having(key: str, result: str) -> list[Vector]:
    found = [vector for vector in VECTORS if key in vector and vector["result"] == result]
    assert found
    return found


class Member:
    """A member's store and dictionary, optionally restored from a snapshot."""

    def __init__(self, snapshot: bytes | None = None) -> None:
        self.store = Store()
        self.dictionary: KeyValue | None = None
        if snapshot is None:
            return

        def read(offset: int, size: int) -> bytes:
            return snapshot[offset : offset + size]

        contents = read_contents(read, len(snapshot))
        self.store.load(read_chunks(read, *contents.store))()
        if contents.callback is not None:
            self.dictionary = KeyValue()
            self.dictionary.restore(read(*contents.callback))

    def apply(self, data: bytes) -> None:
        entry = Entry(Term(1), EntryKind.COMMAND, data)
        if is_batch(entry):
            self.store.apply(data)
            return
        if self.dictionary is None:
            self.dictionary = KeyValue()
        _, value, _ = value_of(Index(2), entry)
        self.dictionary.apply(checked(value_codec().decode(value)))

    def snapshot(self) -> bytes:
        callback = None if self.dictionary is None else self.dictionary.snapshot
        return SnapshotData(self.store.snapshot(), callback).whole()


@pytest.mark.parametrize("vector", having("entries", "valid"), ids=id_of)
def test_each_test_vector_log_produces_its_expected_snapshot(vector: Vector) -> None:
    """REQUEST-1, REQUEST-3, REQUEST-5, RESTORE-2, REPLICA-2, REPLICA-3, REPLICA-5: The member is restored from
    a snapshot after each entry.
    """
    member = Member()
    for entry in vector["entries"]:
        data = bytes.fromhex(entry["data"])
        if "batch" in entry:
            assert Batch.decode(data).encode() == data
        member.apply(data)
        member = Member(member.snapshot())
    assert member.snapshot().hex() == vector["snapshot"]


def test_timer_and_message_records_match_the_test_vectors() -> None:
    """REPLICA-6: The library decodes and re-encodes these records exactly.

    Conformance cases check the other kinds.
    """
    data = Member(bytes.fromhex(BY_ID["STORE-KINDS"]["snapshot"])).store.data
    writes = Writes()
    for key, value in data.with_prefix(store_keys.TIMERS):
        store_keys.TimerRecord.decode(key, value).write_to(writes)
    for space, kind in (
        (store_keys.OUTBOX, store_keys.OutboxMessage),
        (store_keys.DEAD, store_keys.DeadLetterRecord),
    ):
        for key, value in data.with_prefix(space):
            writes.keys[store_keys.Channel.of(key).prefix(space) + key[-16:]] = kind.decode(value).encode()
    assert writes.keys == {key: value for space in b"diotx" for key, value in data.with_prefix(bytes([space]))}
    assert len(writes.keys) == 7


def test_fingerprints_match_the_test_vectors() -> None:
    """JOB-2."""
    rows = BY_ID["IDS-FINGERPRINTS"]["fingerprints"]
    found = [(row["value"], store_ids.fingerprint(bytes.fromhex(row["data"])).hex()) for row in rows]
    assert found == [(row["value"], row["fingerprint"]) for row in rows]


@dataclass(frozen=True)
class Charge(Job[None]):
    is_first: bool = False


class Order(ReplicatedActor[str | Done[Charge]]):
    """An actor that produces the job ids in the vector IDS-CHAIN."""

    async def receive(self, msg: str | Done[Charge], ctx: ReplicatedContext[str | Done[Charge]]) -> None:
        if msg == "checkout":
            ctx.enqueue(Charge(is_first=True))
            await ctx.ref("order/8").send("ship")
            ctx.send_after(1, "remind")
            ctx.send_at(datetime.fromtimestamp(1, UTC), "close")
        if isinstance(msg, str) or msg.job.is_first:
            ctx.enqueue(Charge())


async def test_jobs_have_the_ids_of_their_causes(cluster: Cluster) -> None:
    """JOB-2: The causes are an idempotency key, a sent message, two kinds of timer, and a job's outcome."""
    ids: list[str] = []

    async def charge(job: Charge, ctx: JobContext) -> None:
        ids.append(ctx.id)

    def setup(system: DistributedActorSystem) -> None:
        system.replicate("order", Order)
        system.worker(Charge, charge)

    system = await cluster.start(1, setup)
    await system.ref("order/7", Order).ask("checkout", idempotency_key="k1")
    await asyncio.sleep(5)
    rows = BY_ID["IDS-CHAIN"]["ids"]
    assert sorted(ids) == sorted(row["text"] for row in rows if row["parts"][2:3] == [["job", "Charge"]])


def test_repeating_timer_causation_id_matches_the_test_vector() -> None:
    """JOB-2."""
    row = BY_ID["IDS-CHAIN"]["ids"][-1]
    id, time = plain(row["parts"])
    assert (
        store_keys.TimerRecord("order/7", Millis(time), b"", b"", None, "e", 1, id).causation_id.hex()
        == row["id"]
    )


@dataclass(frozen=True)
class Payment(Job[str]):
    cents: int


type Outcome = str | Done[Payment] | Failed[Payment]


class Outcomes(ReplicatedActor[Outcome]):
    def __init__(self) -> None:
        self.seen: list[list[object]] = []

    async def receive(self, msg: Outcome, ctx: ReplicatedContext[Outcome]) -> None:
        match msg:
            case Done():
                self.seen.append([msg.id, msg.result])
            case Failed():
                self.seen.append([msg.id, str(msg.error), msg.may_have_acted])
            case _:
                ctx.reply(self.seen)


@pytest.mark.extended
async def test_leader_resumes_the_jobs_stored_in_a_test_vector(cluster: Cluster) -> None:
    """JOB-1, JOB-3, JOB-5, VALUE-9: The waiting job completes, and the actor gets both outcomes."""
    batch = Batch.decode(bytes.fromhex(BY_ID["STORE-JOBS"]["entries"][0]["data"]))
    data = batch.writes.keys

    async def pay(job: Payment, ctx: JobContext) -> str:
        return f"{job.cents} for {ctx.actor}"

    def setup(system: DistributedActorSystem) -> None:
        system.register_type(Payment, "shop:Charge")
        system.replicate("order", Outcomes)

    async def write(leader: DistributedActorSystem) -> None:
        replicas = engine_of(leader)
        await replicas.pipeline.change(lambda pending: pending.add(batch.writes, batch.writes.size()))

    system = await cluster.start(3, setup)
    order = system.ref("order/7", Outcomes)
    assert await order.ask("seen") == []
    await cluster.run_on(leader := await cluster.leader(), write)
    await cluster.kill(leader)
    await asyncio.sleep(5)
    system.register_type(Payment, "shop:Charge")
    system.worker(Payment, pay)
    await asyncio.sleep(5)
    id = BY_ID["IDS-CHAIN"]["ids"][1]["text"]
    assert await order.ask("seen") == [[id, "tea", False], [id, "250 for order/7"]]
    [record] = stored(cluster.systems[await cluster.leader()], b"a$jobs/").values()
    assert (
        store_keys.attributes_of(record).keys()
        == store_keys.attributes_of(data[b"a$jobs/shop:Charge"] or b"").keys()
    )


class Seat(NamedTuple):
    row: int


class Hall(ReplicatedActor[int]):
    def __init__(self) -> None:
        self.sold = Table[Any, Any]()

    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        self.sold[Seat(msg)] = None


async def test_leader_records_key_samples(cluster: Cluster) -> None:
    """REPLICA-6."""

    def setup(system: DistributedActorSystem) -> None:
        system.register_type(Seat, "shop:Seat")
        system.replicate("hall", Hall)

    await (await cluster.start(1, setup)).ref("hall", Hall).ask(3)
    expected = Member(bytes.fromhex(BY_ID["STORE-NOTES"]["snapshot"])).store.data
    assert stored(cluster.systems["n1"], b"r") == dict(expected.with_prefix(b"r"))
    record = stored(cluster.systems["n1"], b"a")[b"ahall"]
    assert record[REVISION_BYTES:] == dict(expected.with_prefix(b"a"))[b"ahall"][REVISION_BYTES:]


@pytest.mark.parametrize("vector", having("keys", "valid"), ids=id_of)
def test_table_key_encoding_matches_the_test_vectors(vector: Vector) -> None:
    """REPLICA-7."""
    keys = [sort_key(value_codec().decode(bytes.fromhex(row["data"]))).hex() for row in vector["keys"]]
    assert keys == [row["key"] for row in vector["keys"]] == sorted(keys)


@pytest.mark.parametrize("vector", [each for each in VALID if "SESSION-8" in each["rules"]], ids=id_of)
def test_request_and_response_encoding_matches_the_test_vectors(vector: Vector) -> None:
    """SESSION-8."""
    [(field, data)] = plain(vector["frame"]["payload"]).items()
    assert (RequestFrame.decode(data).encode() if field == "requests" else pack(decode_answers(data))) == data


READERS: dict[str, Callable[[bytes], object]] = {
    "command": lambda data: Member().apply(data),
    "snapshot": Member,
    "requests": RequestFrame.decode,
    "responses": decode_answers,
}


@pytest.mark.parametrize("vector", [vector for key in READERS for vector in having(key, "invalid")], ids=id_of)
def test_invalid_data_is_refused(vector: Vector) -> None:
    """REQUEST-1, REQUEST-5, RESTORE-2, REPLICA-2, REPLICA-5, SESSION-8."""
    [key] = READERS.keys() & vector.keys()
    with pytest.raises((ValueError, SerializationError, ProtocolError)):
        READERS[key](bytes.fromhex(vector[key]))


def test_sessions_follow_their_vector() -> None:
    """[EXECUTE-1, EXECUTE-2, EXECUTE-3, EXECUTE-4, EXECUTE-5]"""
    [vector] = having("headers", "valid")
    sessions = Sessions(bytes.__eq__)
    for entry in vector["headers"]:
        data = bytes.fromhex(entry["data"])[2:]
        header, command = split_header(data)
        assert header.pack() + command == data
        assert sessions.process(header, command) == entry["runs"], entry["about"]
        if entry["runs"] and header.session:
            sessions.record(header, command, ("ok", b"\xc0"))
    assert b"".join(sessions.save(1 + len(vector["headers"]))).hex() == vector["sessions"]
