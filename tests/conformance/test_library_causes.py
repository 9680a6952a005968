"""Tests that the conformance suite for Raft libraries reports a broken rule before any data is lost.

They also show that it accepts correct variants of Raft.
"""

from collections.abc import Collection
from contextlib import nullcontext
from itertools import combinations, product
from pathlib import Path

import pytest

from conformance.library import properties
from conformance.library.properties import Checker, Node, Property, Violation
from conformance.library.replies import Apply, Entry, Status
from conformance.library.schedules import leader_churn
from tests.conformance.test_library import broken_property, explore, toy


def log(*terms: int) -> tuple[Entry, ...]:
    return tuple(Entry(term, "") for term in terms)


class Scenario:
    """Three fake Raft nodes, whose states a test sets by hand and the conformance suite's `Checker` inspects.

    At the start, n1 leads in term 2 with the vote of n2, and has three entries of that term.
    """

    def __init__(self) -> None:
        self.nodes = [Node(number) for number in (1, 2, 3)]
        self.checker = Checker(self.nodes)
        self.report(2, Status(term=2, vote=1), answers=1)
        self.report(1, Status(term=2, vote=1, leads=True, log=log(2, 2, 2)))

    def report(self, number: int, status: Status, *, answers: int = 0, is_synced: bool = True) -> None:
        """Give node `number` a new Raft state, and raise `Violation` if the checker finds a broken rule.

        `answers` is the number of the node to which it sends a response in this state, or 0 for none.
        `is_synced` says whether the state has reached the disk.
        """
        node = self.nodes[number - 1]
        before = node.status
        node.status = status
        node.records.append(status)
        if is_synced:
            node.synced = len(node.records)
        self.checker.record_status(node)
        self.checker.check_transition(node, before)
        if answers:
            self.checker.record_response(node, answers, before)
        self.checker.check_status(node)
        self.checker.check_commits()


@pytest.mark.processes
@pytest.mark.extended
@pytest.mark.parametrize(
    ("bug", "size", "broken", "detail"),
    [
        ("leads-with-two-votes", 5, properties.ELECTION_SAFETY, "voted for it"),
        ("leader-frees-vote", 3, properties.ELECTION_SAFETY, "did not keep its vote"),
        ("truncates-without-conflict", 3, properties.PERSISTENCE, "of its current term"),
        ("ignores-logs", 3, properties.LEADER_COMPLETENESS, "whose log is less up-to-date"),
    ],
)
def test_bug_is_reported_by_its_cause(
    bug: str, size: int, broken: Property, detail: str, tmp_path: Path
) -> None:
    """[LIBRARY-2], [LIBRARY-4], [LIBRARY-6] For each bug planted in a toy Raft, the report names the broken
    property and the faulty step.
    """
    failure = explore(tmp_path, toy(bug), 100, leader_churn, size)
    assert broken_property(failure) == broken
    assert failure is not None
    assert detail in str(failure.error)


def test_sole_voter_leads_and_commits_alone() -> None:
    """[LIBRARY-2], [LIBRARY-4] The checker lets the only voter elect itself and commit, but reports a learner
    that leads.
    """
    scenario = Scenario()
    leader = scenario.nodes[0]
    scenario.checker = Checker(scenario.nodes, learners=2)
    scenario.report(1, Status(term=3, vote=1, leads=True, log=log(2, 2, 2, 3)))
    scenario.checker.check_apply(leader, Apply(4, ""))
    scenario.checker.check_commits()
    with pytest.raises(
        Violation, match=r"n2 leads term 4, but only n2 voted for it \(n2 and n3 are not voters\)"
    ):
        scenario.report(2, Status(term=4, vote=2, leads=True))


def test_pre_votes_do_not_elect_a_leader() -> None:
    """[LIBRARY-2] The checker reports a node that leads with only its own vote.

    A response from a node that did not vote for it, such as a pre-vote, does not count.
    """
    scenario = Scenario()
    scenario.report(2, Status(term=2, vote=1), answers=3)
    with pytest.raises(Violation, match="n3 leads term 3, but only n3 voted for it"):
        scenario.report(3, Status(term=3, vote=3, leads=True))


@pytest.mark.parametrize("vote", [0, 1])
def test_node_may_leave_the_term_of_its_pre_vote_but_not_one_in_which_it_answered(vote: int) -> None:
    """[LIBRARY-6] A node may return from a term that it entered only for a pre-vote.

    Going back from a term in which it has voted or answered the leader is a violation.
    """
    number = 2 if vote else 3
    scenario = Scenario()
    if not vote:
        scenario.report(number, Status(term=2), answers=1)
    scenario.report(number, Status(term=3, vote=number))
    scenario.report(number, Status(term=2, vote=vote))
    with pytest.raises(Violation, match="went back from term 2 to term 1"):
        scenario.report(number, Status(term=1))


@pytest.mark.parametrize(
    ("first", "terms", "is_allowed"),
    [(2, (2, 2), True), (6, (), True), (3, (), True), (1, (2, 2), False), (2, (2,), False), (1, (), False)],
)
def test_only_a_snapshot_may_replace_acknowledged_entries_of_the_current_term(
    first: int, terms: tuple[int, ...], is_allowed: bool
) -> None:
    """[LIBRARY-6] The checker reports a follower that drops acknowledged entries, unless a snapshot covers
    them.
    """
    scenario = Scenario()
    scenario.report(2, Status(term=2, vote=1, log=log(2, 2, 2)), answers=1)
    status = Status(term=2, vote=1, first=first, log=log(*terms))
    if is_allowed:
        scenario.report(2, status)
    else:
        with pytest.raises(Violation, match="n2 removed entry 3"):
            scenario.report(2, status)


def test_entry_of_a_later_term_may_replace_acknowledged_entries() -> None:
    """[LIBRARY-6] The checker lets a follower overwrite acknowledged entries with an entry of a later term.

    The conflict proves that they were never committed, even if the follower itself is still in the old term.
    """
    scenario = Scenario()
    scenario.report(2, Status(term=2, vote=1, log=log(2, 2, 2)), answers=1)
    scenario.report(2, Status(term=2, vote=1, log=log(2, 4)), answers=1)


def test_voter_may_disregard_entries_that_it_is_still_writing() -> None:
    """[LIBRARY-4] The checker accepts a vote for a candidate that lacks only the voter's unsynced entries.

    One such voter is the old leader, which may send entries before it syncs them. The other is a follower that
    answered a heartbeat while it was still syncing.
    """
    scenario = Scenario()
    scenario.report(2, Status(term=2, vote=1, log=log(2)), answers=1)
    scenario.report(2, Status(term=2, vote=1, log=log(2, 2, 2)), answers=1, is_synced=False)
    scenario.report(3, Status(term=3, vote=3, log=log(2)))
    for voter in (1, 2):
        scenario.report(voter, Status(term=3, vote=3, log=log(2, 2, 2)), answers=3)


def test_log_that_ends_in_a_snapshot_is_not_taken_for_an_empty_one() -> None:
    """[LIBRARY-4] The checker reports no violation for a candidate whose whole log has been compacted into a
    snapshot.
    """
    scenario = Scenario()
    scenario.report(3, Status(term=2, log=log(1)))
    scenario.report(2, Status(term=2, vote=1, log=log(2, 2, 2)), answers=1)
    scenario.checker.check_apply(scenario.nodes[0], Apply(3, ""))
    scenario.report(1, Status(term=3, vote=1, first=4))
    scenario.report(2, Status(term=3, vote=1, log=log(2, 2, 2)), answers=1)


@pytest.mark.parametrize("has_own_entry", [False, True])
def test_entry_of_an_earlier_term_is_committed_only_with_one_of_the_current_term(has_own_entry: bool) -> None:
    """[LIBRARY-4] The checker reports a leader that commits an old entry before replicating one of its own
    term.

    As in Figure 8 of the Raft paper, n3 has a competing entry of a later term.
    """
    scenario = Scenario()
    scenario.report(2, Status(term=3, vote=3))
    scenario.report(3, Status(term=3, vote=3, leads=True, log=log(3)))
    entries = log(2, 2, 2, 4) if has_own_entry else log(2, 2, 2)
    scenario.report(2, Status(term=4, vote=1))
    scenario.report(1, Status(term=4, vote=1, leads=True, log=entries))
    scenario.report(2, Status(term=4, vote=1, log=entries), answers=1)
    scenario.checker.check_apply(scenario.nodes[0], Apply(1, ""))
    if has_own_entry:
        scenario.checker.check_commits()
    else:
        with pytest.raises(Violation, match="can still elect n3, which lacks it"):
            scenario.checker.check_commits()


def subsets(numbers: Collection[int]) -> list[set[int]]:
    return [set(subset) for size in range(len(numbers) + 1) for subset in combinations(numbers, size)]


@pytest.mark.parametrize("learners", [0, 1, 2])
def test_commit_after_membership_changes_needs_a_majority_of_a_configuration_that_may_apply(
    learners: int,
) -> None:
    """[LIBRARY-9] After two requests for changes, the checker accepts exactly the commits that the rule allows.

    For example, it reports a leader that applies an entry alone after it was asked to leave the voters.
    """
    numbers = (1, 2, 3, 4)
    initial = set(numbers[: len(numbers) - learners])
    nonempty = subsets(numbers)[1:]
    for first, second, holders in product(nonempty, nonempty, nonempty):
        nodes = [Node(number, Status(term=1, log=log(1) if number in holders else ())) for number in numbers]
        checker = Checker(nodes, learners)
        checker.record_membership_change(first)
        checker.record_membership_change(second)
        checker.check_apply(nodes[min(holders) - 1], Apply(1, ""))
        is_allowed = any(
            len(holders & voters) > len(voters) / 2
            for voters in nonempty
            if initial & first & second <= voters <= initial | first | second
        )
        with nullcontext() if is_allowed else pytest.raises(Violation, match="was applied, but is on only"):
            checker.check_commits()


def test_election_after_a_membership_change_still_needs_the_remaining_voters() -> None:
    """[LIBRARY-9] A node cannot elect itself alone while two other nodes vote in every configuration."""
    scenario = Scenario()
    scenario.checker.record_membership_change([1, 2])
    with pytest.raises(Violation, match=r"only n3 voted for it \(.* voters include n1 and n2\)"):
        scenario.report(3, Status(term=3, vote=3, leads=True))
