"""The store, its batches and snapshots, and the leader's pending state, compared with a dict."""

import tracemalloc
from random import Random

import pytest

from casty.base import sorted_map
from casty.raft.types import Index, Millis
from casty.raft_host import entries
from casty.raft_host.entries import MARK
from casty.replicated.store import state_checker
from casty.replicated.store.pending import PendingState
from casty.replicated.store.state_machine import Batch, Store, Writes, revisions
from casty.serialization.packing import pack
from tests.support import for_each, seeds

REVISION = bytes(15) + b"\1"
OF_USERS = b"arto"

type Model = dict[bytes, bytes]


@pytest.fixture(autouse=True)
def small_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_map, "LEAF_SIZE", 4)


def random_writes(random: Random) -> Writes:
    """Draw writes to user and internal keys. As in a real transaction, deleted ranges do not overlap."""
    writes = Writes()
    for space in random.sample(b"artosd", random.choice((0, 0, 0, 1, 2))):
        writes.delete_prefix(bytes([space, *random.choices(b"xyz", k=random.randint(0, 2))]))
    for _ in range(random.randint(0, 6)):
        key = bytes([random.choice(b"arrrtosd"), *random.choices(b"xyz", k=random.randint(1, 3))])
        writes.keys[key] = random.randbytes(random.randint(0, 30)) if random.random() < 0.8 else None
    return writes


def after(model: Model, writes: Writes) -> Model:
    kept = {key: value for key, value in model.items() if not any(a <= key < b for a, b in writes.ranges)}
    return {key: value for key, value in (kept | writes.keys).items() if value is not None}


def content(state: Store | PendingState) -> Model:
    return dict(state.data.items(b"", b"\xff"))


def users_bytes(model: Model) -> int:
    return sum(len(key) + len(value) for key, value in model.items() if key[0] in OF_USERS)


def restored(store: Store) -> Store:
    data = b"".join(store.snapshot() or ())
    other = Store()
    other.load(data[at : at + 7] for at in range(0, len(data), 7))()
    return other


@seeds(20)
def test_applying_all_batches_reproduces_the_leaders_pending_state(seed: int) -> None:
    """REPLICA-3, REPLICA-5, REPLICA-8: The result is the same however transactions are split into batches, and
    across snapshots.
    """
    random, store, model = Random(seed), Store(), dict[bytes, bytes]()
    pending = PendingState(store, revisions(Index(1)))
    for _ in range(60):
        applied = model
        pending.advance(Millis(random.randint(1, 1000)), Index(0))
        for _ in range(random.randint(0, 8)):
            writes = random_writes(random)
            pending.add(writes, writes.size())
            model = after(model, writes)
        assert (content(pending), content(store)) == (model, applied)
        promised = pending.size
        batch = pending.take_batch()
        assert len(batch.encode()) <= promised + 64
        assert batch.time >= store.time
        assert store.apply(batch.encode())
        assert not store.apply(batch.encode())
        store = restored(store) if random.random() < 0.2 else store
        assert (content(store), store.revision, store.time) == (model, batch.revision, batch.time)
    parts = [store.revision, store.time.to_bytes(8), *(part for item in sorted(model.items()) for part in item)]
    assert b"".join(store.snapshot() or ()) == b"".join(map(pack, parts))


@seeds(10)
def test_growth_is_the_net_bytes_of_users_data(seed: int) -> None:
    """[ACTOR-72], REQUEST-9."""
    random, model = Random(seed), dict[bytes, bytes]()
    pending = PendingState(Store(), revisions(Index(1)))
    for _ in range(300):
        writes = random_writes(random)
        growth = users_bytes(after(model, writes)) - users_bytes(model)
        assert pending.adds_more_than(writes, growth - 1)
        assert not pending.adds_more_than(writes, growth)
        pending.add(writes, writes.size())
        model = after(model, writes)


def test_a_batch_after_a_lost_one_changes_nothing() -> None:
    """REPLICA-3, REPLICA-4: A batch from an earlier pending state is skipped too, even if that state had the
    same content.
    """
    store, numbers = Store(), revisions(Index(1))

    def batch_of(pending: PendingState, key: bytes, time: int) -> bytes:
        pending.advance(Millis(time), Index(0))
        pending.set(key, b"")
        return pending.take_batch().encode()

    old = PendingState(store, numbers)
    lost, later = batch_of(old, b"a", 5), batch_of(old, b"b", 9)
    assert not store.apply(later)
    assert (store.time, store.snapshot()) == (0, None)
    assert store.apply(batch_of(PendingState(store, numbers), b"a", 5))
    assert not store.apply(later)
    assert not store.apply(lost)
    assert store.apply(Batch(store.revision, next(numbers), Millis(1), Writes()).encode())
    assert (content(store), store.time) == ({b"a": b""}, 5)


def test_snapshot_excludes_batches_applied_after_it_began() -> None:
    """REPLICA-5."""
    store = Store()
    pending = PendingState(store, revisions(Index(1)))
    pending.set(b"a", b"old")
    store.apply(pending.take_batch().encode())
    expected, chunks = list(store.snapshot() or ()), store.snapshot()
    pending.set(b"a", b"new")
    store.apply(pending.take_batch().encode())
    assert list(chunks or ()) == expected


WRONG_BATCHES: list[object] = [
    None,
    [b"", REVISION, 1, []],
    [b"x", REVISION, 1, [], {}],
    [b"", b"", 1, [], {}],
    [b"", REVISION, -1, [], {}],
    [b"", REVISION, 1 << 63, [], {}],
    [b"", REVISION, True, [], {}],
    [b"", REVISION, 1, [[b"a", b"a"]], {}],
    [b"", REVISION, 1, [[b"a"]], {}],
    [b"", REVISION, 1, [], {b"": b""}],
    [b"", REVISION, 1, [], {"a": b""}],
    [b"", REVISION, 1, [], {b"a": 1}],
    [b"", REVISION, 1, [], {b"a": []}],
    [b"", REVISION, 1, [], {}, None],
]


@for_each("data", [b"", b"\x95", pack([b"", REVISION, 1, [], {}]) + b"\0", *map(pack, WRONG_BATCHES)])
def test_malformed_batch_is_rejected(data: bytes) -> None:
    """REPLICA-2."""
    with pytest.raises(ValueError, match="the batch is"):
        Store().apply(MARK + data)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(entries, "_SMALL_BATCH_BYTES", -1)
        with pytest.raises(ValueError, match="the batch is"):
            Store().apply(MARK + data)


def test_large_batch_decodes_to_what_was_encoded() -> None:
    """REPLICA-2."""
    writes = Writes()
    writes.delete_prefix(b"b")
    writes.delete_prefix(b"a")
    writes.keys = {b"large": bytes(1 << 20), b"deleted": None, b"empty": b""}
    data = Batch(b"", REVISION, Millis(1), writes).encode()
    assert Batch.decode(data).encode() == data


HEAD: list[object] = [REVISION, bytes(8)]
WRONG_STATES: list[list[object]] = [
    [REVISION],
    [b"x", bytes(8)],
    [REVISION, b"x"],
    [*HEAD, b"b", b"", b"a", b""],
    [*HEAD, b"a", b"", b"a", b""],
    [*HEAD, b"", b""],
    [*HEAD, b"a"],
    [*HEAD, "a", b""],
    [*HEAD, b"a", ""],
    [*HEAD, b"a", []],
    [*HEAD, b"a", {}],
    [*HEAD, b"a", None],
]


@for_each("values", WRONG_STATES)
def test_an_invalid_snapshot_is_refused(values: list[object]) -> None:
    """REPLICA-5."""
    with pytest.raises(ValueError, match="the store snapshot"):
        Store().load(map(pack, values))
    with pytest.raises(ValueError, match="the store snapshot"):
        check_state(b"".join(map(pack, values)), chunk_bytes=1)


def check_state(data: bytes, chunk_bytes: int) -> None:
    checker = state_checker.StateChecker()
    for offset in range(0, len(data), chunk_bytes):
        checker.feed(data[offset : offset + chunk_bytes])
    checker.finish()


def test_checker_refuses_exactly_the_states_that_cannot_be_loaded() -> None:
    """REPLICA-5."""
    random = Random(0)
    state = b"".join(map(pack, [*HEAD, b"a", b"", b"ab", bytes(256), b"b", b"value"]))
    for _ in range(500):
        data = bytearray(state[: random.choice([len(state), random.randrange(1, len(state))])])
        data[random.randrange(-min(20, len(data)), min(40, len(data)))] = random.choice(b"\0\1ab\x90\xc4\xc6")
        chunk_bytes = random.choice([1, 7, 1000])
        try:
            Store().load(iter([bytes(data)]))
        except ValueError:
            with pytest.raises(ValueError, match="the store snapshot"):
                check_state(bytes(data), chunk_bytes)
        else:
            check_state(bytes(data), chunk_bytes)


def test_checker_accepts_long_keys_with_a_common_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_checker, "KEY_PREFIX_BYTES", 2)
    check_state(b"".join(map(pack, [*HEAD, b"aa", b"", b"aaa", b"", b"aab", b"", b"ab", b""])), chunk_bytes=1)


@for_each("start", [b"\xdd\x00\x10\x00\x00", b"\xdf\x00\x08\x00\x00", b"\xdd\x7f\xff\xff\xff", b""])
def test_containers_in_a_snapshot_are_refused_before_they_are_built(start: bytes) -> None:
    """REPLICA-5."""
    data = b"".join(map(pack, HEAD)) + start + b"\xa0\x90" * (1 << 19)
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match="not a msgpack bin"):
            Store().load(iter([data]))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 8 * len(data)
