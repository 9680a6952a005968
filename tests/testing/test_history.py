"""The `History` checks that no seed of `run_with_faults` exercises."""

from casty import CommitUncertainError, NotExecutedError
from casty.testing.history import History


def test_history_detects_calls_of_one_client_applied_out_of_order() -> None:
    history = History()
    first, second, other = history.begin("n1", "a"), history.begin("n1", "b"), history.begin("n2", "c")
    history.apply(other, 5, "n1")
    history.apply(second, 6, "n1")
    assert history.violation is None
    history.apply(first, 7, "n1")
    assert history.violation == "the calls of a client keep their order: call 0 (a) is applied after call 1 (b)"


def test_history_detects_a_refused_call_that_is_applied() -> None:
    history = History()
    uncertain, refused = history.begin("n1", "a"), history.begin("n1", "b")
    history.end(uncertain, CommitUncertainError())
    history.end(refused, NotExecutedError())
    history.apply(uncertain, 5, "n1")
    assert history.violation is None
    history.apply(refused, 6, "n1")
    assert str(history.violation).startswith("a refused call has no effect")


def test_history_allows_a_late_reply_to_a_call_that_a_restore_rolled_back() -> None:
    history = History()
    saved, lost, new = (history.begin("n1", text) for text in "abc")
    history.apply(saved, 5, "n1")
    history.apply(lost, 6, "n1")
    history.go_back(5)
    history.end(lost, None)
    history.read(history.last_index, 5, "n1")
    history.apply(new, 6, "n1")
    assert history.violation is None
