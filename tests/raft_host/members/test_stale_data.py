"""`StaleDataDetector`: which peer reports reveal a stale data directory (HELLO-11)."""

import pytest

from casty.base._protocol import BOOTS_MAX
from casty.raft.events import LostData
from casty.raft.types import Boot, Index, NodeId, PeerRevision, ServerId, StoreId, Term
from casty.raft_host.members.stale_data import PEERS_MAX, REFUSED_MAX, StaleDataDetector


def server(number: int, store: int = 0) -> ServerId:
    return ServerId(NodeId(f"n{number}"), StoreId(bytes([number, store]) * 8))


N2 = server(2)


def boot(name: str) -> bytes:
    return name.encode().rjust(16, b".")


def boot_list(*starts: tuple[str, int]) -> tuple[Boot, ...]:
    """Build the list of recent process starts in a handshake from (boot name, data revision) pairs,
    newest first.
    """
    return tuple(Boot(boot(name), revision) for name, revision in starts)


def told(revision: int = 100, name: str = "x") -> StaleDataDetector:
    """Return a `StaleDataDetector` that has seen node n2 report data revision `revision` in its run
    called `name`.
    """
    rollbacks = StaleDataDetector()
    rollbacks.record(N2, revision, boot(name))
    return rollbacks


@pytest.mark.parametrize(
    ("revision", "boots", "flaw"),
    [
        (101, boot_list(("y", 101), ("x", 7)), None),
        (900, boot_list(("y", 101), ("x", 7)), None),
        (
            100,
            boot_list(("y", 100), ("x", 7)),
            "it started at storage revision 99, but had previously reached 100",
        ),
        (
            900,
            boot_list(("y", 52), ("x", 7)),
            "it started at storage revision 51, but had previously reached 100",
        ),
        (
            900,
            boot_list(("z", 300), ("y", 52), ("x", 7)),
            "it started at storage revision 51, but had previously reached 100",
        ),
        (900, boot_list(("z", 300), ("y", 101), ("x", 7)), None),
        (900, boot_list(("y", 52), ("w", 1)), "its history does not include boot 2e2e2e2e"),
        (101, (), None),
        (100, (), "it started at storage revision 100, but had previously reached 100"),
        (None, (), None),
    ],
)
def test_boot_list_reveals_a_stale_data_directory(
    revision: int | None, boots: tuple[Boot, ...], flaw: str | None
) -> None:
    """HELLO-11: A directory is stale if a known run ended in it below the revision that run reported,
    whatever its revision is now.
    """
    name = boots[0].boot_id if boots else boot("y")
    rejection = told().rejection(N2, name, revision, boots)
    assert (rejection is None) is (flaw is None)
    assert rejection is None or flaw is None or flaw in rejection


def test_the_rejection_names_the_remedy() -> None:
    """HELLO-11: The rejection tells the refused node's operator what to do."""
    text = told().rejection(N2, boot("y"), 3) or ""
    assert text.startswith("the data directory of node n2 is stale: ")
    assert text.endswith("restore its latest directory, or delete this one to rejoin as a new server")


def test_delayed_hello_with_a_lower_revision_from_the_same_process_is_accepted() -> None:
    """HELLO-11: A lower revision does not prove stale data here, because the hello may predate the
    process's latest report.
    """
    assert told().rejection(N2, boot("x"), 3, boot_list(("x", 3))) is None


def test_a_late_hello_of_an_earlier_boot_does_not_refuse_the_later_one() -> None:
    """HELLO-11: The old hello may arrive after the next process was accepted, for example after a power cut."""
    rollbacks = StaleDataDetector()
    first, second = boot_list(("x", 5)), boot_list(("y", 15), ("x", 5))
    rollbacks.record(N2, 15, boot("y"), second)
    assert rollbacks.rejection(N2, boot("x"), 5, first) is not None
    assert rollbacks.rejection(N2, boot("z"), 25, (Boot(boot("z"), 25), *second)) is None


def test_later_boots_of_a_refused_copy_are_refused() -> None:
    """HELLO-11: A data directory that was refused as stale stays refused after restarts, however high
    its revision gets.
    """
    rollbacks = told()
    boots = boot_list(("y", 52), ("x", 7))
    for at in range(3 * BOOTS_MAX):
        revision = 52 + 100 * at
        assert rollbacks.rejection(N2, boots[0].boot_id, revision, boots) is not None
        boots = (Boot(boot(f"y{at}"), revision + 50), *boots)[:BOOTS_MAX]
    right = boot_list(("z", 101), ("x", 7))
    assert rollbacks.rejection(N2, right[0].boot_id, 101, right) is None


def test_revisions_decide_if_the_known_boot_has_dropped_off_a_full_boot_list() -> None:
    """HELLO-11: A node that has restarted too often to list its last known run is accepted if its
    revision has advanced.
    """
    boots = tuple(Boot(boot(f"y{at}"), 500 - at) for at in range(BOOTS_MAX))
    assert told().rejection(N2, boots[0].boot_id, 500, boots) is None
    assert told(500).rejection(N2, boots[0].boot_id, 500, boots) is not None


def test_an_unknown_server_is_accepted() -> None:
    """HELLO-11: A known node id with a different storage id counts as an unknown server."""
    assert StaleDataDetector().rejection(N2, boot("y"), 0, boot_list(("y", 0))) is None
    assert told().rejection(server(2, store=1), boot("y"), 1, boot_list(("y", 1))) is None


def test_a_boot_that_lost_acknowledged_entries_stays_refused() -> None:
    """LEADER-10: The refusal holds with or without a revision, extends to later boots, and says
    what was lost.
    """
    rollbacks = StaleDataDetector()
    text = rollbacks.record_loss(LostData(N2, boot("y"), Index(7), Term(3)))
    assert "it acknowledged entry 7 to the leader of term 3, and does not have it" in text
    assert rollbacks.rejection(N2, boot("y"), None) is not None
    assert rollbacks.rejection(N2, boot("z"), 9, boot_list(("z", 9), ("y", 3))) is not None
    assert rollbacks.rejection(N2, boot("w"), 1, boot_list(("w", 1))) is None
    assert rollbacks.rejection(N2, boot("v"), None) is None


def test_current_data_directory_is_accepted_after_a_stale_copy_was_detected() -> None:
    """LEADER-10, HELLO-11: Revisions reported by a copy that turned out to have lost data do not count
    against the real directory.
    """
    rollbacks = told(100, "y")
    rollbacks.record_loss(LostData(N2, boot("y"), Index(7), Term(3)))
    right = boot_list(("z", 80), ("x", 7))
    assert rollbacks.rejection(N2, boot("z"), 80, right) is None
    rollbacks.record(N2, 81, boot("z"))
    assert rollbacks.rejection(N2, boot("v"), 300, boot_list(("v", 300), ("y", 90), ("x", 7))) is not None


def test_peer_revisions_are_persisted_only_when_they_change() -> None:
    """HELLO-11: All known revisions are written once after each change."""
    rollbacks = told()
    known = PeerRevision(N2, 100, boot("x"))
    assert rollbacks.to_write() == (known,)
    rollbacks.record(N2, 99, boot("x"))
    assert rollbacks.to_write() is None
    assert rollbacks.rejection(N2, boot("y"), 5, ()) is not None
    assert rollbacks.to_write() == (known._replace(refused=(boot("y"),)),)
    again = StaleDataDetector([known._replace(refused=(boot("y"),))])
    assert again.to_write() is None
    assert again.rejection(N2, boot("y"), 900) is not None


def test_the_remembered_revisions_are_bounded() -> None:
    """HELLO-11: Members and the most recently refused boots are never evicted."""
    rollbacks = StaleDataDetector()
    rollbacks.keep([N2])
    rollbacks.record(N2, 100, boot("x"))
    for number in range(3, 3 + 2 * PEERS_MAX):
        rollbacks.record(server(number), 1, boot("x"))
    for at in range(REFUSED_MAX + 2):
        rollbacks.rejection(N2, boot(f"y{at}"), 5)
    written = rollbacks.to_write() or ()
    assert len(written) == PEERS_MAX
    (mine,) = (peer for peer in written if peer.server == N2)
    assert mine.refused == tuple(boot(f"y{at}") for at in reversed(range(2, REFUSED_MAX + 2)))


def test_each_revision_is_reported_once() -> None:
    """PEER-11."""
    rollbacks = StaleDataDetector()
    assert [rollbacks.is_new(number) for number in (3, 3, 4, 4)] == [True, False, True, False]
