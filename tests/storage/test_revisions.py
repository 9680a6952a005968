"""Storage revisions: a node's own, and those it records for its peers (STORE-18, STORE-19)."""

import shutil
from contextlib import closing
from itertools import pairwise
from pathlib import Path

from casty.base import _protocol
from casty.raft.types import Boot, PeerRevision, Write
from casty.storage.replayed_state import BOOTS_MAX
from tests.storage.directories import THREE_SEGMENTS, contents_of, opened, recovered_from, store_with
from tests.storage.histories import SERVERS, append, commands, compact, hard_state, model_after
from tests.storage.stores import Machine, loaded, recover

THREE_SEGMENTS_END = model_after(*THREE_SEGMENTS).last_index
PEER_REVISIONS = tuple(
    PeerRevision(server, 7 + at, bytes([at]) * 16, (b"r" * 16,) * at) for at, server in enumerate(SERVERS)
)


def test_a_revision_rises_with_each_start_and_each_write(machine: Machine) -> None:
    """[STORE-18] The revision rises even at a start that writes nothing else."""
    revisions = [0]
    for _ in range(3):
        store = loaded(machine)
        revisions.append(store.revision)
        for write in (hard_state(3), append(1, *commands(2))):
            store.write([write])
            revisions.append(store.revision)
        store.close()
        assert loaded_and_closed(machine) > revisions[-1]
        revisions.append(loaded_and_closed(machine))
    assert all(later > earlier for earlier, later in pairwise(revisions))


def loaded_and_closed(machine: Machine) -> int:
    with closing(loaded(machine)) as store:
        return store.revision


def test_revision_counter_survives_segment_removal(tmp_path: Path) -> None:
    """[STORE-18] Each segment header stores the number of records that came before it."""
    path = store_with(tmp_path / "store", *THREE_SEGMENTS)
    segments = len(contents_of(path))
    with opened(path) as store:
        assert store.revision == len(THREE_SEGMENTS) + 2
        store.write([compact(THREE_SEGMENTS_END)])
    assert len([name for name in contents_of(path) if name.endswith((".log", ".open"))]) < segments
    with opened(path) as store:
        assert store.revision == len(THREE_SEGMENTS) + 4


def test_a_stale_copy_has_a_lower_revision(tmp_path: Path) -> None:
    """[STORE-18] A copy of a running storage restarts at no more than the revision that the original last
    reported.
    """
    path, copy = tmp_path / "store", tmp_path / "copy"
    with opened(path) as store:
        store.write([append(1, *commands(3))])
        shutil.copytree(path, copy)  # The storage is still open.
        store.write([append(4, *commands(1))])
        said = store.revision
    with opened(copy) as older:
        assert older.revision <= said
    with opened(path) as same:
        assert same.revision > said


def test_a_store_remembers_its_latest_boots(machine: Machine) -> None:
    """[STORE-18] [HELLO-10] Each boot is stored with the revision of its start, and the oldest boots are
    dropped.
    """
    earlier: list[Boot] = []
    for count in range(1, BOOTS_MAX + 3):
        store = machine.open()
        boots = store.load().boots
        assert len(boots) == min(count, BOOTS_MAX)
        assert list(boots[1:]) == earlier[: BOOTS_MAX - 1]
        assert boots[0].revision == store.revision
        earlier.insert(0, boots[0])
        store.write([append(1, *commands(1))])
        store.close()
    assert len({boot.boot_id for boot in earlier}) == len(earlier)
    assert BOOTS_MAX == _protocol.BOOTS_MAX


def test_peer_revisions_are_remembered(machine: Machine) -> None:
    """[STORE-19] The latest list of peer revisions replaces the previous one, and survives unrelated writes."""
    with closing(loaded(machine)) as store:
        store.write([Write(0, peers=PEER_REVISIONS[:1])])
        store.write([append(1, *commands(1)), Write(0, peers=PEER_REVISIONS)])
        store.write([append(2, *commands(1))])
    assert recover(machine).peers == PEER_REVISIONS


def test_peer_revisions_outlive_their_segment(tmp_path: Path) -> None:
    """[STORE-19] Every segment header repeats the peer revisions."""
    path = store_with(tmp_path / "store", Write(0, peers=PEER_REVISIONS), *THREE_SEGMENTS, compact(3))
    with opened(path) as store:
        store.write([compact(THREE_SEGMENTS_END + 3)])
    assert recovered_from(path).peers == PEER_REVISIONS
