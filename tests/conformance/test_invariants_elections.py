"""Tests of the trace invariants W1, W2 and W3, with handwritten traces that violate them or nearly do."""

from tests.conformance.script import Script
from tests.conformance.traces import Position, Start, breaks, breaks_nothing, expect, five, formed, table


def changing(voters: str) -> Script:
    """Return a trace of five servers whose uncommitted entry 2 starts a change to these voters."""
    script = formed(5)
    script.change(2, voters, "n1 n2 n3 n4 n5")
    script.replicate("n1", 1, (1, 1), [1], "n2", "n3", "n4", "n5", commit=1)
    return script


def changed(voters: str) -> Script:
    """Return a trace in which these voters have replaced the original five, and every server knows it."""
    script = changing(voters)
    script.change(3, voters)
    script.replicate("n1", 1, (2, 1), [1], "n2", "n3", "n4", "n5", commit=2)
    script.replicate("n1", 1, (3, 1), [], "n2", "n3", "n4", "n5", commit=3)
    return script


# --------------------------------------------------------------------------------------------------------- W1


@table(
    "start leader voters last broken",
    {
        "one vote short": (five, "n2", ["n3"], (1, 1), "W1"),
        "only the new voters (MEMBERS-3)": (lambda: changing("n3 n4 n5"), "n4", ["n5"], (2, 1), "W1"),
        "former voters (MEMBERS-2)": (lambda: changed("n3 n4 n5"), "n2", ["n1", "n3"], (3, 1), "W1"),
        "two of three that replaced five": (lambda: changed("n3 n4 n5"), "n4", ["n5"], (3, 1), None),
    },
)
def test_a_leader_needs_a_quorum_of_its_configuration(
    start: Start, leader: str, voters: list[str], last: Position, broken: str | None
) -> None:
    script = start()
    script.elect(leader, 2, *voters, last=last)
    script.append(leader, voters[-1], 2, last, [2])
    expect(script, broken, leader)


@breaks("W1", "n2")
def test_leading_without_requesting_votes_is_a_violation(script: Script) -> None:
    script.append("n2", "n3", 2, (1, 1), [2])


@breaks("W1", "n1", Script)
def test_forming_a_cluster_without_unanimous_votes_is_a_violation(script: Script) -> None:
    script.elect("n1", 1, "n2", formation=True)
    script.append("n1", "n2", 1, (0, 0), [1])


@breaks("W1", "n2", five)
def test_counting_one_voter_twice_is_a_violation(script: Script) -> None:
    asked = script.ask_vote("n2", "n3", 2, (1, 1))
    script.grant(asked)
    script.grant(asked)
    script.append("n2", "n3", 2, (1, 1), [2])


@breaks("W1", "n2")
def test_counting_the_vote_of_a_wiped_node_is_a_violation(script: Script) -> None:
    """[MEMBERS-3] A node with a new disk is no longer a member, so its response cannot help elect a leader."""
    script.wipe("n3")
    script.deny(script.ask_vote("n2", "n3", 2, (1, 1)))
    script.append("n2", "n1", 2, (1, 1), [2])


@breaks("W1", "n2")
def test_counting_a_dropped_vote_is_a_violation(script: Script) -> None:
    asked = script.ask_vote("n2", "n3", 2, (1, 1))
    script.fate = "dropped"
    script.grant(asked)
    script.fate = "passed"
    script.append("n2", "n3", 2, (1, 1), [2])


@breaks("W1", "n2")
def test_counting_an_unsolicited_vote_is_a_violation(script: Script) -> None:
    """[TERM-3] The candidate counts a response whose `seq` matches no request in flight."""
    script.grant(script.ask_vote("n2", "n3", 2, (1, 1)), seq=99)
    script.append("n2", "n3", 2, (1, 1), [2])


@breaks_nothing(lambda: changed("n1"))
def test_a_sole_voter_needs_no_votes(script: Script) -> None:
    script.append("n1", "n2", 2, (3, 1), [2])


@breaks_nothing()
def test_leader_may_send_entries_before_all_vote_responses_arrive(script: Script) -> None:
    """A candidate may lead once the trace shows a quorum of votes, whichever connections they arrived on."""
    one, other = script.ask_vote("n2", "n1", 2, (1, 1)), script.ask_vote("n2", "n3", 2, (1, 1))
    script.grant(other)
    script.append("n2", "n3", 2, (1, 1), [2])
    script.append("n2", "n1", 2, (1, 1), [2])
    script.deny(one)


@breaks_nothing()
def test_new_cluster_may_reuse_the_terms_of_a_wiped_one(script: Script) -> None:
    """All disks are lost, and the same node ids form another cluster with the same terms."""
    for node in script.nodes:
        script.wipe(node)
    script.members = tuple(node.server for node in script.nodes.values())
    script.elect("n2", 1, "n1", "n3", formation=True)
    script.append("n2", "n3", 1, (0, 0), [1])


@breaks_nothing(lambda: formed(3, "n3"))
def test_second_leader_is_not_reported_if_it_is_a_scripted_peer(script: Script) -> None:
    script.elect("n2", 2, "n1", last=(1, 1))
    script.append("n2", "n1", 2, (1, 1), [2])
    script.append("n3", "n1", 2, (1, 1), [2])


@breaks_nothing(lambda: formed(3, "n3"))
def test_two_leaders_are_not_blamed_if_a_scripted_peer_voted_twice(script: Script) -> None:
    """n3 is scripted and votes twice, so both n1 and n2 were elected as far as they can know."""
    for leader in ("n1", "n2"):
        script.elect(leader, 2, "n3", last=(1, 1))
        script.append(leader, "n3", 2, (1, 1), [2])


# --------------------------------------------------------------------------------------------------------- W2


@table(
    "start term last between broken",
    {
        "one process": (five, 2, (1, 1), [], "W2"),
        "a restart": (five, 2, (1, 1), ["restart"], "W2"),
        "a trace that begins in the middle": (Script, 7, (9, 6), [], "W2"),
        "a scripted voter": (lambda: Script(scripted=["n3"]), 2, (1, 1), [], None),
        "an old copy of the disk": (formed, 2, (1, 1), ["old copy", "restart"], None),
    },
)
def test_voter_may_grant_only_one_candidate_per_term(
    start: Start, term: int, last: Position, between: list[str], broken: str | None
) -> None:
    script = start()
    script.grant(script.ask_vote("n1", "n3", term, last))
    if "old copy" in between:
        script.mark("n3", "tampered", "an older copy of its directory was restored")
    if "restart" in between:
        script.restart("n3")
    script.grant(script.ask_vote("n2", "n3", term, last))
    expect(script, broken, "n3")


@table("marked broken", {"before the vote": ("before", None), "after the vote": ("after", "W2")})
def test_rewinding_mark_voids_only_later_votes(marked: str, broken: str | None) -> None:
    script = formed(3)
    if marked == "before":
        script.mark("n3", "rewinding", "")
    script.grant(script.ask_vote("n1", "n3", 2, (1, 1)))
    if marked == "after":
        script.mark("n3", "rewinding", "")
    script.restart("n3")
    script.grant(script.ask_vote("n2", "n3", 2, (1, 1)))
    expect(script, broken, "n3")


@breaks("W2", "n1")
def test_candidate_voting_for_a_rival_in_the_same_term_is_a_violation(script: Script) -> None:
    script.ask_vote("n1", "n2", 2, (1, 1))
    script.grant(script.ask_vote("n3", "n1", 2, (1, 1)))


@breaks("W2", "n1")
def test_campaigning_after_voting_for_another_in_the_same_term_is_a_violation(script: Script) -> None:
    script.grant(script.ask_vote("n3", "n1", 2, (1, 1)))
    script.restart("n1")
    script.ask_vote("n1", "n2", 2, (1, 1))


@breaks("W2", "n2")
def test_voting_for_a_node_before_and_after_its_wipe_in_one_term_is_a_violation(script: Script) -> None:
    """A node with a new storage id is a different candidate (FORM-1), and is not a member."""
    script.grant(script.ask_vote("n1", "n2", 2, (1, 1)))
    script.wipe("n1")
    script.grant(script.ask_vote("n1", "n2", 2, (1, 1)))


@breaks("W2", "n3", Script)
def test_voting_to_form_a_cluster_that_excludes_the_voter_is_a_violation(script: Script) -> None:
    script.wipe("n3")
    script.grant(script.ask_vote("n2", "n3", 1, formation=True))


@breaks_nothing()
def test_non_member_may_grant_a_vote(script: Script) -> None:
    """[MEMBERS-4] A non-member may grant a vote, as long as the candidate does not count it."""
    script.wipe("n3")
    script.grant(script.ask_vote("n2", "n3", 2, (1, 1)))


@breaks_nothing()
def test_vote_may_be_granted_to_the_same_candidate_again(script: Script) -> None:
    """Repeating a vote is not double voting, even on a new connection or after the candidate restarts."""
    asked = script.ask_vote("n1", "n3", 2, (1, 1))
    script.grant(asked)
    script.grant(asked)
    script.new_connection("n1", "n3")
    script.grant(script.ask_vote("n1", "n3", 2, (1, 1)))
    script.restart("n1")
    script.grant(script.ask_vote("n1", "n3", 2, (1, 1)))


@breaks_nothing()
def test_denials_pre_votes_and_votes_in_later_terms_are_not_double_votes(script: Script) -> None:
    script.grant(script.ask_vote("n1", "n3", 2, (1, 1)))
    script.deny(script.ask_vote("n2", "n3", 2, (1, 1)))
    script.grant(script.ask_vote("n2", "n3", 2, (1, 1), pre=True))
    script.grant(script.ask_vote("n2", "n3", 3, (1, 1)))


@breaks_nothing(Script)
def test_wiped_node_may_vote_again_during_cluster_formation(script: Script) -> None:
    """A node that lost its disk has a new storage id, so its second vote in a term counts as another
    server's.
    """
    script.grant(script.ask_vote("n1", "n3", 1, formation=True))
    script.wipe("n3")
    script.members = tuple(node.server for node in script.nodes.values())
    script.grant(script.ask_vote("n2", "n3", 1, formation=True))


# --------------------------------------------------------------------------------------------------------- W3


@breaks("W3", "n2")
def test_lower_term_after_a_restart_is_a_violation(script: Script) -> None:
    script.deny(script.ask_vote("n1", "n2", 5, (1, 1)))
    script.restart("n2")
    script.ask_vote("n2", "n3", 3, (1, 1))


@breaks("W3", "n2")
def test_forgetting_the_term_of_an_append_rejection_after_a_restart_is_a_violation(script: Script) -> None:
    script.refuse(script.append("n1", "n2", 1, (1, 1), commit=1), term=5)
    script.restart("n2")
    script.ask_vote("n2", "n3", 1, (1, 1), pre=True)


@breaks("W3", "n2")
def test_lower_term_in_response_to_a_later_request_is_a_violation(script: Script) -> None:
    script.deny(script.ask_vote("n1", "n2", 5, (1, 1)))
    script.deny(script.ask_vote("n3", "n2", 2, (1, 1)), term=4)


@breaks("W3", "n2")
def test_decreasing_terms_in_vote_requests_on_one_connection_are_a_violation(script: Script) -> None:
    script.ask_vote("n2", "n3", 5, (1, 1))
    script.ask_vote("n2", "n3", 4, (1, 1))


@breaks_nothing()
def test_terms_may_appear_to_decrease_across_connections(script: Script) -> None:
    """n2 answered n3 in term 1, and then n1 in term 5, but the answers were recorded in the other order."""
    early = script.ask_vote("n3", "n2", 1, (1, 1), pre=True)
    late = script.ask_vote("n1", "n2", 5, (1, 1))
    script.grant(late)
    script.deny(early, term=1)


@breaks_nothing()
def test_delayed_request_may_carry_an_older_term(script: Script) -> None:
    """The pre-vote of term 1 waited in a queue, while an answer in term 5 left on another connection."""
    script.grant(script.ask_vote("n1", "n2", 5, (1, 1)))
    script.ask_vote("n2", "n3", 1, (1, 1), pre=True)


@breaks_nothing()
def test_decreasing_terms_are_allowed_if_sequence_numbers_show_reordering(script: Script) -> None:
    script.ask_vote("n2", "n3", 5, (1, 1), seq=900)
    script.ask_vote("n2", "n3", 4, (1, 1), seq=800)


@breaks_nothing()
def test_wiped_node_may_return_to_a_lower_term(script: Script) -> None:
    script.deny(script.ask_vote("n1", "n2", 5, (1, 1)))
    script.wipe("n2")
    script.refuse(script.append("n1", "n2", 1, (1, 1)), term=1)


@breaks_nothing()
def test_response_may_echo_the_stale_term_of_its_request(script: Script) -> None:
    script.deny(script.ask_vote("n1", "n2", 5, (1, 1)))
    script.refuse(script.append("n1", "n2", 1, (1, 1), commit=1), term=5)


@breaks_nothing()
def test_pre_vote_does_not_raise_the_receivers_term(script: Script) -> None:
    script.deny(script.ask_vote("n1", "n2", 9, (1, 1), pre=True), term=1)
    script.ack(script.append("n1", "n2", 1, (1, 1), commit=1))


def test_violation_text_reports_both_observations() -> None:
    script = formed()
    script.deny(script.ask_vote("n1", "n2", 5, (1, 1)))
    script.restart("n2")
    script.ask_vote("n2", "n3", 3, (1, 1))
    [violation] = script.violations()
    said, then = violation.records
    assert violation.text == f"n2 said term 5 (record {said}), then term 3 (record {then})"
    assert str(violation) == f"W3 n2: {violation.text} [TERM-4, PERSIST-1]"


def two_leaders() -> Script:
    """Return a trace with two leaders in term 2, because n3 voted for both."""
    script = formed(5)
    script.elect("n1", 2, "n2", "n3", last=(1, 1))
    script.append("n1", "n2", 2, (1, 1), [2])
    script.elect("n4", 2, "n5", "n3", last=(1, 1))
    script.append("n4", "n5", 2, (1, 1), [2])
    return script


def test_two_leaders_of_one_term_are_seen_and_so_is_who_voted_twice() -> None:
    [vote, leader] = two_leaders().violations()
    assert (vote.invariant, vote.node, leader.invariant, leader.node) == ("W2", "n3", "W1", "n4")
    first, then = leader.records
    assert leader.text == f"n1 leads term 2 (record {first}), and so does n4 (record {then})"
    assert two_leaders().violated_invariants(complete=False) == ["W2", "W1"]


def test_a_candidate_needs_the_quorum_of_the_configuration_in_its_log() -> None:
    """[MEMBERS-2] The votes of the old voters elect a server only if its log lacks the joint configuration."""

    def violated(*, is_replaced: bool) -> list[str]:
        script = five()
        script.change(2, "n2 n5", "n1 n2 n3 n4 n5")
        script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
        if is_replaced:
            script.changes.clear()
            script.elect("n3", 2, "n4", "n5", last=(1, 1))
            script.replicate("n3", 2, (1, 1), [2], "n2", commit=1)
        last = (2, 2) if is_replaced else (2, 1)
        script.elect("n2", 3, "n3", "n4", last=last)
        script.append("n2", "n3", 3, last, [3], commit=1)
        return script.violated_invariants()

    assert violated(is_replaced=False) == ["W1"]
    assert violated(is_replaced=True) == []
