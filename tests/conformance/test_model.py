"""Model-based testing: the pure logic, the shrinker and replaying failures."""

import asyncio
import json
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any
from zlib import crc32

import pytest
from hypothesis import given
from hypothesis import strategies as st

import conformance
from casty.cli.node.services import CAPABILITIES
from conformance.cases import load
from conformance.cases.model.scenarios import (
    BASIC_CAMPAIGNING,
    BASIC_FOLLOWING,
    BASIC_LEADING,
    CAMPAIGNING,
    FOLLOWING,
    LEADING,
    TIMERS,
)
from conformance.harness.env import CaseEnv
from conformance.model.basics import Log, Violation, configuration, is_quorum, merge_entries
from conformance.model.clients import ClientRequest, check_answer, record_command
from conformance.model.cluster_history import ClusterHistory
from conformance.model.leader import Leadership
from conformance.model.machine import StateMachine
from conformance.model.plan import (
    BASIC_FOLLOW_UPS,
    EXPENSIVE_KINDS,
    FOLLOW_UPS,
    PREPARATIONS,
    Choices,
    Plan,
    Step,
    draw,
    shrink,
    with_preparations,
)
from conformance.model.search import PLAN_FILE, Search
from conformance.model.server import RaftServer
from conformance.model.steps import KINDS, SITUATIONS, Kind
from conformance.model.trial import Trial
from conformance.outcome import State
from conformance.settings import Settings
from conformance.suite.runner import run_case
from conformance.wire.batch import Batch, stamp
from conformance.wire.message import Configuration, Entry, Message, Server, encode_configuration, message
from conformance.wire.value import pack
from tests.conformance.nodes import settings_for

SERVERS = N1, N2, N3, N4, N5 = tuple(Server(f"n{number}", bytes(16)) for number in range(1, 6))
FIRST = Entry(1, "members", encode_configuration(bytes(16), SERVERS[:4], learners=[N5]))


def log_of(*terms: int) -> Log:
    return tuple(Entry(term, "noop", b"") for term in terms)


def follower(*terms: int) -> RaftServer:
    return RaftServer(N1, SERVERS[:4], term=2, log=(FIRST, *log_of(*terms)))


def answer(term: int, **fields: Any) -> Message:
    return message("answer", "n1", term=term, request_term=term, **fields)


def broken(check: Callable[[], object]) -> str:
    """Run `check`, and return the id of the rule that it finds violated, or an empty string if it passes."""
    try:
        check()
    except Violation as violation:
        return violation.rule
    return ""


@pytest.mark.extended
@given(st.sets(st.sampled_from(SERVERS), min_size=1), st.sets(st.sampled_from(SERVERS)))
def test_of_two_halves_of_a_cluster_at_most_one_is_a_quorum(voters: set[Server], some: set[Server]) -> None:
    members = Configuration(bytes(16), tuple(voters))
    halves = [is_quorum(members, half) for half in (some, voters - some)]
    assert sum(halves) == (2 * len(voters & some) != len(voters))
    assert not is_quorum(Configuration(bytes(16), SERVERS, tuple(voters)), set(SERVERS) - voters)


def test_entries_are_removed_only_by_a_conflict() -> None:
    assert merge_entries(log_of(1, 1, 1), 1, log_of(1)) == log_of(1, 1, 1)
    assert merge_entries(log_of(1, 1, 1, 1), 1, log_of(1, 2)) == log_of(1, 1, 2)


@pytest.mark.parametrize(
    ("term", "last", "voted_for", "leader", "rule"),
    [
        (1, (9, 1), None, None, "VOTE-1"),
        (2, (9, 2), N3, None, "VOTE-2"),
        (3, (9, 1), None, None, "VOTE-3"),
        (2, (9, 2), None, N3, "VOTE-5"),
        (3, (2, 2), N3, N3, ""),
        (2, (1, 1), N2, None, ""),  # a repeated vote
        (2, (1, 1), N2, N3, "VOTE-5"),
        (2, (1, 1), None, N2, "VOTE-3"),
        (3, (1, 1), N2, None, "VOTE-3"),
    ],
)
def test_a_wrong_grant_breaks_one_rule(
    term: int, last: tuple[int, int], voted_for: Server | None, leader: Server | None, rule: str
) -> None:
    server = replace(follower(2), voted_for=voted_for, leader=leader)
    request = message(
        "vote", "n2", term=term, last_log_index=last[0], last_log_term=last[1], members=SERVERS[:4]
    )
    grant = message("answer", "n1", term=max(2, term), request_term=term, vote_granted=True)
    assert broken(lambda: server.on_vote_request(N2, request, grant)) == rule


@pytest.mark.parametrize(
    ("last_index", "voted_for", "leader", "rule"),
    [(2, None, None, "VOTE-3"), (2, N2, None, "VOTE-2"), (1, N2, None, ""), (2, None, N2, ""), (2, N2, N2, "")],
)
def test_a_denial_needs_a_rule_that_allows_it(
    last_index: int, voted_for: Server | None, leader: Server | None, rule: str
) -> None:
    """[VOTE-2] [VOTE-5] A voter may compare the logs again, and may deny a leader that has already won."""
    server = replace(follower(2), voted_for=voted_for, leader=leader)
    request = message("vote", "n2", term=2, last_log_index=last_index, last_log_term=2, members=SERVERS[:4])
    assert broken(lambda: server.on_vote_request(N2, request, answer(2, vote_granted=False))) == rule


@pytest.mark.parametrize(("is_granted", "rule"), [(False, ""), (True, "VOTE-2")])
def test_late_vote_request_of_the_node_explains_a_denial_but_not_a_grant(is_granted: bool, rule: str) -> None:
    """[VOTE-2] A node that may time out can have voted for itself before the model hears of its election."""
    server = replace(follower(2), is_basic=True, may_time_out=True)
    request = message("vote", "n2", term=3, last_log_index=2, last_log_term=2, members=SERVERS[:4])
    server.on_vote_request(N2, request, answer(3, vote_granted=is_granted))
    assert broken(server.on_own_vote) == rule


@pytest.mark.parametrize(
    ("prev", "prev_term", "commit", "rule"),
    [
        (2, 1, 2, ""),
        (3, 2, 2, ""),  # after the no-op, which the model has not seen
        (1, 1, 1, ""),  # the request cannot commit more than entry 1
        (3, 1, 2, "LEADER-3"),
        (2, 1, 1, "APPEND-5"),
        (3, 2, 3, "COMMIT-1"),
    ],
)
def test_first_heartbeat_of_a_leader_may_only_have_fields_that_figure_2_allows(
    prev: int, prev_term: int, commit: int, rule: str
) -> None:
    server = replace(follower(1), is_basic=True, votes={N1, N2, N3}, commit=2, commit_max=2)
    fields = {"prev_log_index": prev, "prev_log_term": prev_term, "entries": (), "leader_commit": commit}
    assert broken(lambda: Leadership(server).check_append(message("append", "n1", **fields))) == rule


@pytest.mark.parametrize(("commit", "rule"), [(1, "COMMIT-4"), (2, "")])
def test_overwritten_command_has_definitely_failed_only_once_its_replacement_is_committed(
    commit: int, rule: str
) -> None:
    """[COMMIT-4] Until then, a follower that has the command can become leader and commit it."""
    command = {"op": "put", "key": "a", "value": 1}
    server = replace(follower(), is_basic=True, log=(FIRST, Entry(2, "command", pack(command))))
    ask = ClientRequest("$kv", command, None, 1)
    record_command(server, 2, [ask])
    assert broken(lambda: record_command(server, 2, [ask])) == "KV-4", "a command is appended only once"
    server = replace(server, log=(FIRST, *log_of(3)), commit_max=commit)
    assert broken(lambda: check_answer(server, ask, {"ok": False, "definite": True, "index": 0})) == rule


@pytest.mark.parametrize(("index", "term", "is_suspected"), [(3, 2, True), (3, 1, False), (1, 2, False)])
def test_unknown_entry_from_a_term_that_the_node_led_may_be_a_duplicate_request(
    index: int, term: int, is_suspected: bool
) -> None:
    """[KV-4] If a leader crashes before it sends a duplicate, only its next vote request reveals the entry."""
    server = replace(follower(1), is_basic=True, votes={N1, N2, N3})
    server.on_elected()
    server.restart("PERSIST-1")
    request = message("vote", "n1", term=3, last_log_index=index, last_log_term=term)
    with pytest.raises(Violation) as raised:
        server.check_candidacy(request)
    assert ("KV-4" in raised.value.alternatives) == is_suspected


@pytest.mark.parametrize(("offset", "wanted", "rule"), [(0, 1, ""), (0, 2, ""), (1, 2, ""), (1, 0, "SNAP-2")])
def test_snapshot_receiver_may_restart_a_transfer_only_at_offset_zero(
    offset: int, wanted: int, rule: str
) -> None:
    server, covered = follower(), (FIRST, *log_of(2))
    whole = {"last_included_index": 2, "last_included_term": 2, "size": 3, "checksum": crc32(b"abc")}

    def chunk(offset: int, data: bytes, wanted: int) -> None:
        request = message(
            "chunk", "n2", term=2, configuration=b"", offset=offset, data=data, done=False, **whole
        )
        server.on_chunk(N2, request, answer(2, installed=False, offset=wanted), covered)

    chunk(0, b"ab", 2)
    assert broken(lambda: chunk(offset, b"abc"[offset : offset + 1], wanted)) == rule


def test_a_leader_needs_three_of_four_voters_for_commits_and_reads() -> None:
    server = replace(follower(1), votes={N1, N2, N3})
    leadership = Leadership(server)
    entries = {"prev_log_index": 2, "prev_log_term": 1, "entries": log_of(2), "leader_commit": 0}
    leadership.check_append(message("append", "n1", **entries))
    leadership.requests = 1
    read = leadership.on_read(0)
    for each in (N2, N5):
        leadership.on_answer(each, 2, 3)
    leadership.on_answer(N3, 1, 2)
    assert [broken(partial(leadership.check_commit, index)) for index in (2, 3)] == ["COMMIT-1"] * 2
    leadership.on_answer(N3, 1, 3)
    assert (server.commit_max, read.is_confirmed) == (3, False)
    leadership.on_answer(N4, 2)
    assert read.is_confirmed


@pytest.mark.parametrize(("index", "rule"), [(1, "READ-1"), (2, "READ-1"), (3, ""), (4, "READ-1")])
def test_read_index_of_a_new_leader_covers_its_first_entry(index: int, rule: str) -> None:
    """[READ-1] A read that arrives before the leader's first commit must not get the old commit index."""
    server = replace(follower(1), votes={N1, N2, N3}, commit=1, commit_max=1)
    leadership = Leadership(server)
    ask = ClientRequest("$log", {"op": "read"}, leadership, len(server.log), leadership.on_read(server.commit))
    entries = {"prev_log_index": 2, "prev_log_term": 1, "entries": log_of(2), "leader_commit": 1}
    leadership.check_append(message("append", "n1", **entries))
    for voter in (N2, N3):
        leadership.on_answer(voter, 1, 3)
    assert broken(lambda: check_answer(server, ask, {"index": index})) == rule


@pytest.mark.parametrize(("new_first", "rule"), [(3, ""), (4, ""), (6, ""), (2, "READ-1")])
def test_a_confirmed_read_may_use_the_first_entry_of_either_term(new_first: int, rule: str) -> None:
    """[READ-1] The model lets a reelected leader serve an earlier read, unless the read index is stale.

    A quorum confirms the read in a term whose first entry has index 4. The node is then elected again, and that
    term's first entry has the index `new_first`. Index 3 was committed before the read, so index 2 is stale.
    """
    server = replace(follower(1, 1), votes={N1, N2, N3})
    old = Leadership(server)
    ask = ClientRequest("$log", {"op": "read"}, old, len(server.log), old.on_read(3))
    for voter in (N2, N3):
        old.on_answer(voter, 1)

    server = replace(follower(*[1] * (new_first - 2)), term=4, votes={N1, N2, N3})
    ask.on_elected(Leadership(server))
    server.commit_max = new_first
    assert broken(lambda: check_answer(server, ask, {"index": min(new_first, 4)})) == rule


def test_a_reelected_leader_may_append_a_waiting_command_to_its_shortened_log() -> None:
    """[COMMIT-4] The model accepts a command at a lower index than the log's length when the command arrived.

    The log had nine entries then, but another leader has since removed all but one.
    """
    command = {"op": "put", "key": "a", "value": 1}
    ask = ClientRequest("$kv", command, None, 9)
    server = replace(follower(), is_basic=True, votes={N1, N2, N3})
    ask.on_elected(Leadership(server))
    server.log = (FIRST, *log_of(2), Entry(2, "command", pack(command)))
    assert broken(lambda: record_command(server, 3, [ask])) == ""


def test_a_snapshot_must_have_the_store_and_the_dictionary_of_its_log() -> None:
    batch = Entry(1, "command", Batch(b"", stamp(1, 1), 5, [], {b"z": b"1"}).encode())
    put = Entry(1, "command", pack({"op": "put", "key": "a", "value": 1}))
    state = StateMachine((batch, put))
    assert broken(lambda: state.check_snapshot(state.snapshot())) == ""
    assert broken(lambda: state.check_snapshot(state.snapshot()[:12])) == "REQUEST-5"
    assert broken(lambda: state.check_snapshot(StateMachine((put,)).snapshot())) == "REPLICA-3"
    assert broken(lambda: state.check_snapshot(StateMachine((batch,)).snapshot())) == "KV-5"


@pytest.mark.parametrize(("is_basic", "rule"), [(True, ""), (False, "SNAP-7")])
def test_only_a_basic_trial_lets_a_node_collect_a_snapshot_that_it_does_not_need(
    is_basic: bool, rule: str
) -> None:
    """[SNAP-7] Figure 13 looks at the log only after the last chunk."""
    server = replace(follower(2), is_basic=is_basic, commit=2, commit_max=2)
    whole = {"last_included_index": 2, "last_included_term": 2, "size": 3, "checksum": crc32(b"abc")}
    request = message("chunk", "n2", term=2, configuration=b"", offset=0, data=b"ab", done=False, **whole)
    assert (
        broken(lambda: server.on_chunk(N2, request, answer(2, installed=False, offset=2), server.log)) == rule
    )


@pytest.mark.parametrize(
    ("prev", "may_compact", "rule"), [(1, True, ""), (2, True, "APPEND-2"), (1, False, "APPEND-2")]
)
def test_a_basic_trial_allows_a_refusal_only_below_a_possible_snapshot(
    prev: int, may_compact: bool, rule: str
) -> None:
    """[APPEND-2] A node that has discarded the previous entry cannot compare its term."""
    server = replace(follower(1), is_basic=True, may_compact=may_compact, commit=2, commit_max=2)
    request = message("append", "n2", term=2, prev_log_index=prev, prev_log_term=1, entries=(), leader_commit=2)
    assert broken(lambda: server.on_append(N2, request, answer(2, success=False, match_index=0))) == rule


@pytest.mark.parametrize(("is_basic", "rule"), [(True, ""), (False, "MEMBERS-9")])
def test_only_a_basic_trial_lets_a_leader_add_a_voter_that_was_no_newcomer(is_basic: bool, rule: str) -> None:
    """[MEMBERS-9] The paper requires the joint configuration, but no entry before it."""
    first = Entry(1, "members", encode_configuration(bytes(16), SERVERS[:3]))
    leadership = Leadership(
        RaftServer(N1, SERVERS[:3], term=2, log=(first,), votes={N1, N2}, is_basic=is_basic)
    )
    leadership.is_asked_to_change = True

    def append(entry: Entry) -> None:
        log = leadership.server.log
        fields = {"prev_log_index": len(log), "prev_log_term": log[-1].term, "leader_commit": 0}
        leadership.check_append(message("append", "n1", entries=[entry], **fields))

    append(Entry(2, "noop", b""))
    leadership.on_answer(N2, 1, 2)
    assert (
        broken(lambda: append(Entry(2, "members", encode_configuration(bytes(16), SERVERS[:4])))) == "MEMBERS-8"
    )
    joint = encode_configuration(bytes(16), SERVERS[:4], outgoing=SERVERS[:3])
    assert broken(lambda: append(Entry(2, "members", joint))) == rule


def test_a_simulated_leader_commits_the_joint_configuration_before_it_appends_the_final_one() -> None:
    """[MEMBERS-8] A node may rely on that, so a basic trial sends it no other sequence."""
    first = Entry(1, "members", encode_configuration(bytes(16), SERVERS[:3]))
    history = ClusterHistory(Plan(seed=0, peers=4, is_basic=True), N1, None, first, has_store=False)
    leader_term = history.leader_terms[0]
    history.change_voters(leader_term, {N5, N4, N1})
    joint, final = (configuration(leader_term.log[:end]) for end in (2, 3))
    assert (joint.voters, joint.outgoing) == ((N1, N4, N5), (N1, N2, N3))
    assert (final.voters, final.outgoing) == ((N1, N4, N5), ())
    assert history.committed == leader_term.log[:-1]


@pytest.mark.slow
@pytest.mark.processes
def test_a_search_that_never_reaches_a_situation_does_not_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts = list[Trial]()

    async def miss(trial: Trial, choices: Choices) -> bool:
        attempts.append(trial)
        return False

    async def search(env: CaseEnv) -> None:
        await Search(env).run([({"vote": 1}, 1)], cuts=(), situations=["miss"], pace=0)

    for table in (KINDS, SITUATIONS):
        monkeypatch.setitem(table, "miss", Kind(miss))
    monkeypatch.setattr(Settings, "model_limit", property(lambda _: 0 if len(attempts) >= 2 else 120))
    command = sys.executable, str(Path(conformance.__file__).parent / "minimal" / "node.py")
    outcome = run_case(replace(load()["Z-01"], run=search), settings_for(command, tmp_path))
    assert outcome.state is State.INCONCLUSIVE
    assert "miss" in outcome.reason


def test_each_choice_depends_on_the_seed() -> None:
    assert {Choices(seed, "stage").pick("is founder", True, False) for seed in range(20)} == {True, False}


def test_plan_with_an_unknown_step_is_inconclusive(tmp_path: Path) -> None:
    plan = Plan(seed=0, peers=2, steps=(Step("usurp", 1),))
    outcome = run_case(load()["Z-01"], settings_for(("false",), tmp_path, model_plan=plan.to_json()))
    assert outcome.state is State.INCONCLUSIVE
    assert "unknown kinds of step: usurp" in outcome.reason


def test_every_kind_of_step_is_drawn() -> None:
    rare = {
        "power_cut_during_append",
        "power_cut_after_election",
        "power_cut_after_commit",
        "power_cut_during_snapshot",
        "power_cut_during_vote",
        *EXPENSIVE_KINDS,
    }
    basic = {*BASIC_FOLLOWING, *BASIC_CAMPAIGNING, *BASIC_LEADING}
    assert {*FOLLOWING, *CAMPAIGNING, *LEADING, *TIMERS, *basic, *rare} == KINDS.keys() - SITUATIONS.keys()
    basic |= {"compact", "overwrite_with_snapshot"}  # for a node that declares `snapshot`
    for table, known in ((FOLLOW_UPS, KINDS.keys()), (BASIC_FOLLOW_UPS, basic)):
        assert {kind for follow_ups in table.values() for each in follow_ups for kind in each.split()} <= known
    assert {kind for name, kinds in PREPARATIONS.items() for kind in (name, *kinds.split())} <= basic


def test_late_responses_are_tried_after_the_node_has_led_and_lost_its_term() -> None:
    plan = Plan(seed=0, peers=2, steps=(Step("recover", 0),))
    prepared = with_preparations(Random(0), plan, ["compact", "late_responses"])
    assert [step.kind for step in prepared.steps] == ["command", "higher_term", "late_responses", "recover"]


@pytest.mark.extended
@given(st.integers(), st.sets(st.integers(0, 99), min_size=1, max_size=4))
def test_a_plan_shrinks_to_the_steps_that_fail(seed: int, places: set[int]) -> None:
    plan = draw(Random(seed), [(FOLLOWING, 9)], batches=1, may_trace=True)
    assert Plan.from_json(plan.to_json()) == plan
    needed: tuple[Step, ...] = tuple(plan.steps[place] for place in sorted(places))

    async def attempt(plan: Plan) -> Plan | None:
        if not {*needed} <= {*plan.steps}:
            return None
        return replace(plan, steps=plan.steps[: plan.steps.index(needed[-1]) + 1])

    failed = replace(plan, steps=plan.steps[: max(places) + 1])
    assert asyncio.run(shrink(failed, attempt, lambda: True)).steps == needed
    assert asyncio.run(shrink(failed, attempt, lambda: False)) == failed


@pytest.mark.slow
@pytest.mark.processes
def test_model_finds_shrinks_and_replays_a_planted_bug(tmp_path: Path) -> None:
    """The random model test detects a node that votes for any log, and shrinks the failure to one that
    replays.
    """
    election_restriction = "return (request.last_log_term, request.last_log_index) >= self.last"
    for path in (Path(conformance.__file__).parent / "minimal").glob("*.py"):
        source = path.read_text().replace(election_restriction, "return True")
        (tmp_path / path.name).write_text(source)
    case, command = load()["Z-01"], (sys.executable, str(tmp_path / "node.py"))
    settings = settings_for(command, tmp_path / "found")
    found = run_case(case, settings)
    assert found.state is State.FAIL and found.rules in (["VOTE-3"], ["PREVOTE-2"])
    assert any("VOTE_REQUEST" in step for step in found.steps) and "vote_granted" in found.hexdump
    plan = (Path(found.artifacts) / PLAN_FILE).read_text()
    assert len(json.loads(plan)["steps"]) <= 5
    again = run_case(case, replace(settings, out=tmp_path / "again", model_plan=plan))
    assert (again.state, again.expected) == (State.FAIL, found.expected)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.needs("strace")
@pytest.mark.parametrize(
    ("seed", "peers", "batches", "kinds", "numbers"),
    [
        (2, 4, 4, "power_cut_after_commit " + "command compact " * 4 + "recover", range(10)),
        (
            2386599159,
            2,
            2,
            "append power_cut_during_append reconnect command append",
            (1173401111, 132811220, 777946767, 3192722116, 638732186),
        ),
    ],
    ids=["compacted", "deposed"],
)
def test_the_only_voter_may_commit_an_entry_that_no_peer_has_seen(
    seed: int, peers: int, batches: int, kinds: str, numbers: Sequence[int], tmp_path: Path
) -> None:
    """The model accepts a sole voter's commit even if compaction or a higher term hides the entry from
    its peers.
    """
    steps = tuple(map(Step, kinds.split(), numbers, strict=False))
    plan = Plan(
        seed=seed, peers=peers, batches=batches, may_be_alone=True, is_traced=True, sync_ms=40, steps=steps
    )
    command = sys.executable, "-m", "casty", "node"
    settings = settings_for(command, tmp_path, caps=frozenset(CAPABILITIES), model_plan=plan.to_json())
    outcome = run_case(load()["Z-04"], settings)
    assert outcome.state is State.PASS, outcome


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.needs("strace")
@pytest.mark.parametrize(
    "kind", ["power_cut_during_vote", "power_cut_during_append", "power_cut_during_snapshot", "tear_last_write"]
)
def test_node_is_not_blamed_for_writes_that_the_suite_undid(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[PERSIST-5] [PERSIST-7] A correct node breaks no invariant after the suite rewinds its disk."""

    async def fail(trial: Trial, choices: Choices) -> None:
        raise Violation("PREVOTE-2", "a failure, so that the trace of this trial is checked")

    def pick_worst(choices: Choices, name: str, *options: object) -> object:
        """Send something that the node must store, and then undo all of it."""
        if name in ("cut", "unsent bytes"):
            return options[0]
        if name == "new entries":
            return options[-1]
        return pick(choices, name, *options)

    pick = Choices.pick
    monkeypatch.setattr(Choices, "pick", pick_worst)
    monkeypatch.setitem(KINDS, "fail", Kind(fail))
    command = sys.executable, "-m", "casty", "node"
    for seed in range(3):
        steps = (Step(kind, 1), Step("fail", 2))
        plan = Plan(seed=seed, peers=2, is_traced=kind != "tear_last_write", steps=steps)
        settings = settings_for(command, tmp_path, caps=frozenset(CAPABILITIES), model_plan=plan.to_json())
        outcome = run_case(load()["Z-04"], settings)
        assert (outcome.state, outcome.rules, outcome.invariants) == (State.FAIL, ["PREVOTE-2"], []), outcome


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.needs("strace")
def test_no_power_cut_interrupts_a_snapshot_that_makes_the_node_the_only_voter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[PERSIST-7] The suite does not cut the power during a snapshot that makes the node the only voter.

    A real cluster commits nothing without its only voter. If that node restarts with a snapshot that is ahead
    of its log, it may therefore treat the log as damaged, and refuse to start.
    """

    def pick_anything_but_a_cut(choices: Choices, name: str, *options: object) -> object:
        """Make the plan's random choices as usual, but fail the test if one is the moment of a power cut."""
        assert name != "cut", "the suite cut the power; does this plan still make the node the only voter?"
        return pick(choices, name, *options)

    pick = Choices.pick
    monkeypatch.setattr(Choices, "pick", pick_anything_but_a_cut)
    steps = (Step("ask_non_leader", 776323875), Step("power_cut_during_snapshot", 3424753799))
    plan = Plan(seed=2876937119, peers=3, batches=4, may_be_alone=True, is_traced=True, sync_ms=40, steps=steps)
    command = sys.executable, "-m", "casty", "node"
    settings = settings_for(command, tmp_path, caps=frozenset(CAPABILITIES), model_plan=plan.to_json())
    outcome = run_case(load()["Z-04"], settings)
    assert outcome.state is State.PASS, outcome


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.needs("strace")
def test_a_reelected_leader_may_serve_a_read_from_a_term_whose_first_entry_was_replaced(tmp_path: Path) -> None:
    """[READ-1] [READ-3] The read index need only cover the first entry of the term in which it is served.

    In this plan, a quorum confirms a read in term 5, which starts at index 9. Another leader then shortens the
    log, and the node serves the read in term 7, at index 8.
    """
    steps = (
        Step("append", 767139321),
        Step("append", 2384908629),
        Step("read", 2397607124),
        Step("follower_responds", 1347818786),
        Step("follower_responds", 962759290),
        Step("invalid_acknowledgment", 3251096778),
        Step("follower_responds", 86453806),
        Step("follower_responds", 4054069446),
        Step("power_cut_after_commit", 70312786),
    )
    plan = Plan(
        seed=3586287614,
        peers=4,
        batches=1,
        may_be_alone=True,
        is_traced=True,
        sync_ms=40,
        election_ms=160,
        steps=steps,
    )
    command = sys.executable, "-m", "casty", "node"
    settings = settings_for(command, tmp_path, caps=frozenset(CAPABILITIES), model_plan=plan.to_json())
    outcome = run_case(load()["Z-02"], settings)
    assert outcome.state is State.PASS, outcome
