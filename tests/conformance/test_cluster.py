"""The live-cluster harness draws exactly the conclusions that traces and histories support."""

import random
from pathlib import Path
from typing import Any

import pytest

from conformance.harness.clients import Clients, expect_linearizable, expect_no_lost_writes, run_clients
from conformance.harness.observer import LeaderTerm, TraceObserver
from conformance.harness.workload.generator import Load
from conformance.history.operation import Operation, read_history
from conformance.outcome import ExpectationFailed
from conformance.trace.record import Fate, Marked, Sent
from conformance.trace.store import Trace
from conformance.wire.message import encode
from tests.conformance.test_history_client import StubNode, ok
from tests.conformance.valid_messages import valid
from tests.support import run

SOON = 0.01


class ObservedTrace:
    """A handwritten trace, together with the `TraceObserver` that watches it."""

    def __init__(self, size: int = 3) -> None:
        self.trace = Trace()
        self.observer = TraceObserver(self.trace, size, SOON)

    def say(self, kind: str, source: str, target: str, *, fate: Fate = "passed", **fields: Any) -> None:
        frame = encode(valid(kind, source, **fields))
        self.trace.append(Sent(self.trace.now(), 1, source, target, frame, fate))

    def follow(self, follower: str, leader: str, term: int, **changes: Any) -> None:
        self.say("APPEND_ENTRIES_RES", follower, leader, term=term, request_term=term, **changes)

    def ask_around(self, source: str, seq: int) -> None:
        for target in {"n1", "n2", "n3"} - {source}:
            self.say("PRE_VOTE_REQUEST", source, target, seq=seq)


def test_node_acknowledged_by_a_majority_is_the_leader() -> None:
    wires = ObservedTrace(5)
    wires.follow("n2", "n1", 3)
    wires.follow("n2", "n1", 3)  # the same follower counts once
    with pytest.raises(ExpectationFailed, match="expected a leader acknowledged by 2 other nodes"):
        run(wires.observer.leader(since=0))
    wires.follow("n3", "n1", 3)
    assert run(wires.observer.leader(since=0)) == LeaderTerm(3, "n1")


def test_followers_of_two_terms_or_two_leaders_are_not_added_up() -> None:
    wires = ObservedTrace(5)
    wires.follow("n2", "n1", 3)
    wires.follow("n3", "n1", 4)
    wires.follow("n4", "n5", 4)
    with pytest.raises(ExpectationFailed):
        run(wires.observer.leader(since=0))


@pytest.mark.parametrize("fate", ["dropped", "held"])
def test_dropped_held_or_failed_acknowledgements_do_not_identify_a_leader(fate: Fate) -> None:
    wires = ObservedTrace()
    wires.follow("n2", "n1", 3, fate=fate)
    wires.follow("n3", "n1", 3, success=False)
    with pytest.raises(ExpectationFailed):
        run(wires.observer.leader(since=0))


def test_ineligible_nodes_and_earlier_traffic_are_ignored() -> None:
    wires = ObservedTrace()
    wires.follow("n2", "n1", 3)
    with pytest.raises(ExpectationFailed, match="other than n1"):
        run(wires.observer.leader(since=0, excluding=["n1"]))
    with pytest.raises(ExpectationFailed):
        run(wires.observer.leader())


def test_pre_vote_rounds_are_distinguished_by_sequence_number() -> None:
    wires = ObservedTrace()
    for seq in (1, 1, 2):
        wires.ask_around("n1", seq)
    wires.ask_around("n2", 1)
    begun = run(wires.observer.rounds(2, "n1", since=0))
    assert [len(times) for times in begun.values()] == [2]
    with pytest.raises(ExpectationFailed, match="2 pre-vote rounds from n1, n2"):
        run(wires.observer.rounds(2, "n1", "n2", since=0))


def test_attempts_at_a_node_that_is_down_are_counted() -> None:
    wires = ObservedTrace()
    for node in ("n2", "n3", "n2"):
        wires.trace.append(Marked(wires.trace.now(), node, "refused", "no listener"))
    run(wires.observer.refused("n2", 2, since=0))
    with pytest.raises(ExpectationFailed, match="3 attempts to dial n2"):
        run(wires.observer.refused("n2", 3, since=0))


def test_mesh_is_complete_when_every_pair_has_dialed() -> None:
    with pytest.raises(ExpectationFailed, match="no hello n1→n2"):
        run(ObservedTrace().observer.connected([("n1", "n2")]))


# ---------------------------------------------------------------------------------------------------- histories


def did(op: str, key: str, argument: Any, outcome: str = "ok", value: Any = None, at: float = 0.0) -> Operation:
    return Operation(1, op, key, argument, at, at + 0.5 if outcome != "unknown" else None, outcome, value)


def test_final_state_must_contain_each_acknowledged_write_exactly_once() -> None:
    history = [
        did("append", "t", "a "),
        did("append", "t", "b ", "unknown"),
        did("append", "t", "c ", "failed"),
        did("incr", "n", 1),
        did("incr", "n", 1, "unknown"),
        did("put", "r", "gone"),
    ]
    expect_no_lost_writes(history, {"t": "a b ", "n": 2, "r": None})
    expect_no_lost_writes(history, {"t": "a ", "n": 1})
    for key, value in (("t", "b "), ("t", "a a "), ("t", "a c "), ("t", None), ("n", 0), ("n", 3), ("n", None)):
        with pytest.raises(ExpectationFailed):
            expect_no_lost_writes(history, {key: value})


def test_invalid_history_leaves_a_diagram(tmp_path: Path) -> None:
    fine = [did("put", "r", 1), did("get", "r", None, value=1, at=1.0)]
    expect_linearizable(fine, Trace(), tmp_path, 1.0)
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(ExpectationFailed, match="expected a linearizable history"):
        expect_linearizable([*fine, did("get", "r", None, value=2, at=2.0)], Trace(), tmp_path, 1.0)
    assert len(read_history(tmp_path / "history.json")) == 3
    assert "<svg" in (tmp_path / "timeline.html").read_text()


async def test_progress_counts_only_new_successful_commands() -> None:
    trace = Trace()
    done = Clients(trace, SOON)
    done.history += [did("put", "r", 1, at=-1.0), did("put", "r", 2, "failed", at=1000.0)]
    with pytest.raises(ExpectationFailed, match="expected 1 commands to succeed, got 0 within"):
        await done.progress(1)
    done.history.append(did("put", "r", 3, at=1000.0))
    await done.progress(1)


@pytest.mark.real_time
async def test_clients_work_until_the_block_is_left() -> None:
    load = Load(clients=2, pause=(0.0, 0.001))
    async with StubNode("n1", lambda _, said: ok(None)) as stub:
        addresses = {"n1": stub.address}
        async with run_clients(
            addresses, Trace(), random.Random(1), scale=30.0, timeout=60.0, load=load
        ) as done:
            await done.progress(30)
    assert done.committed(0.0) >= 30
    assert {operation.outcome for operation in done.history} == {"ok"}
    assert {operation.client for operation in done.history} == {1, 2}
