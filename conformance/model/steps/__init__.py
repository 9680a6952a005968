"""The registry of the kinds of step that a plan can contain."""

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from conformance.model.plan import Choices
from conformance.model.steps import (
    basic,
    campaigning,
    compacting,
    crashing,
    following,
    installing,
    leading,
    miscounting,
    overlapping,
    reconfiguring,
)
from conformance.model.trial import Trial


class Kind(NamedTuple):
    """A kind of step: the function that runs it, and the capabilities that the node must have for it."""

    run: Callable[[Trial, Choices], Awaitable[bool | None]]
    """Runs the step. A situation returns whether it was reached, and other steps return None."""
    needs: tuple[str, ...] = ()
    may_burst: bool = False
    """Whether the step may start while the requests of earlier steps still await their responses."""


_COMPACTS: Final = ("snapshot", "introspect")

SITUATIONS: Final = {
    kind.run.__name__: kind
    for kind in (
        Kind(installing.resend_accepted_requests),
        Kind(installing.install_over_conflicting_entries, ("snapshot",)),
        Kind(installing.install_known_entries, ("snapshot",)),
        Kind(installing.abandon_transfer, ("snapshot",)),
        Kind(installing.interleave_transfers, ("snapshot",)),
        Kind(installing.power_cut_after_install, ("snapshot",)),
        Kind(installing.power_cut_during_overwrite, ("snapshot",)),
        Kind(compacting.relay_received_snapshot, ("snapshot",)),
        Kind(compacting.compact_in_later_term, ("snapshot",)),
        Kind(compacting.compact_inside_burst, _COMPACTS),
        Kind(compacting.compact_during_slow_sync, _COMPACTS),
        Kind(compacting.compact_between_received_chunks, _COMPACTS),
        Kind(compacting.compact_between_sent_chunks, _COMPACTS),
        Kind(compacting.power_cut_during_compaction, _COMPACTS),
        Kind(miscounting.reject_with_high_hint),
        Kind(miscounting.lead_again_with_shorter_log),
        Kind(miscounting.mix_votes_and_pre_votes),
        Kind(overlapping.overwrite_during_slow_sync),
        Kind(overlapping.continue_during_restore, ("snapshot",)),
        Kind(overlapping.campaign_after_failed_transfer, ("members",)),
        Kind(reconfiguring.campaign_with_old_majority),
        Kind(reconfiguring.campaign_with_new_majority),
        Kind(reconfiguring.campaign_with_union_majority),
        Kind(reconfiguring.campaign_after_removal),
        Kind(reconfiguring.change_with_old_majority, ("members",)),
        Kind(reconfiguring.change_with_new_majority, ("members",)),
        Kind(reconfiguring.change_with_union_majority, ("members",)),
        Kind(reconfiguring.request_unusual_changes, ("members",)),
        Kind(reconfiguring.truncate_configuration),
        Kind(reconfiguring.restart_with_configuration),
        Kind(reconfiguring.install_configuration, ("snapshot",)),
        Kind(reconfiguring.compact_configuration, ("snapshot",)),
    )
}
"""The kinds of step that set up one particular sequence of events by themselves."""

KINDS: Final = SITUATIONS | {
    kind.run.__name__: kind
    for kind in (
        Kind(following.append, may_burst=True),
        Kind(following.snapshot, ("snapshot",), may_burst=True),
        Kind(following.vote, may_burst=True),
        Kind(following.pre_vote, may_burst=True),
        Kind(following.resend_old_request, may_burst=True),
        Kind(following.replicate),
        Kind(following.burst_of_requests),
        Kind(following.request_competing_vote),
        Kind(following.append_from_second_leader),
        Kind(following.overwrite_committed_entry),
        Kind(following.overwrite_uncommitted),
        Kind(following.commit_other_commands),
        Kind(following.probe_election_restriction),
        Kind(following.reconfigure),
        Kind(following.overwrite_with_snapshot, ("snapshot",)),
        Kind(campaigning.campaign),
        Kind(campaigning.respond_to_candidate),
        Kind(campaigning.stray_timeout_now),
        Kind(campaigning.election_timeout),
        Kind(campaigning.respond_to_pre_votes),
        Kind(campaigning.higher_term),
        Kind(campaigning.split_vote),
        Kind(leading.follower_responds),
        Kind(leading.invalid_acknowledgment),
        Kind(leading.unreliable_followers),
        Kind(leading.late_responses),
        Kind(leading.quorum_responds),
        Kind(leading.minority_responds),
        Kind(leading.lose_quorum),
        Kind(leading.heartbeat),
        Kind(leading.command),
        Kind(leading.read),
        Kind(leading.ask_non_leader),
        Kind(leading.reconnect),
        Kind(leading.several_commands),
        Kind(leading.check_quorum),
        Kind(leading.recover),
        Kind(leading.serve_with_bare_quorum),
        Kind(leading.exceed_inflight_requests),
        Kind(leading.exceed_inflight_bytes),
        Kind(leading.slow_follower, ("snapshot", "introspect")),
        Kind(leading.interrupt_snapshot, ("snapshot", "introspect")),
        Kind(leading.change_members, ("members",)),
        Kind(leading.transfer_leadership, ("members",)),
        Kind(leading.power_cut_after_election),
        Kind(leading.power_cut_after_commit),
        Kind(crashing.power_cut_during_snapshot, ("snapshot",)),
        Kind(crashing.compact, ("snapshot", "introspect")),
        Kind(crashing.restart),
        Kind(crashing.crash),
        Kind(crashing.tear_last_write),
        Kind(crashing.power_cut_during_append),
        Kind(crashing.power_cut_during_vote),
    )
}

BASIC_KINDS: Final = KINDS | {
    "append_from_second_leader": Kind(basic.append_from_deposed_leader),
    "overwrite_committed_entry": Kind(basic.append_from_deposed_leader),
    "invalid_acknowledgment": Kind(leading.late_responses),
    "stray_timeout_now": Kind(basic.late_timeout_now, ("members",)),
    "pre_vote": Kind(basic.unchecked_pre_vote, ("prevote",)),
    "respond_to_pre_votes": Kind(basic.grant_all_pre_votes, ("prevote",)),
    "election_timeout": Kind(campaigning.campaign),
    "check_quorum": Kind(leading.lose_quorum),
    "read": Kind(leading.read, ("reads",)),
    "reconfigure": Kind(following.reconfigure, ("members",)),
}
"""The kinds of step in a basic trial: a random test run that holds the node only to the Raft paper.

It has every kind. Those listed here need a capability, or would otherwise send what no correct Raft server
sends, or judge the node's timing.
"""

REQUIRED_EVENTS: Final = {
    "append_from_deposed_leader": "old leader refused",
    "late_timeout_now": "late TIMEOUT_NOW",
    "follower_responds": "answer",
    "respond_to_candidate": "votes answered",
    "campaign": "campaign",
    "check_quorum": "quorum lost",
    "compact": "log compacted",
    "overwrite_committed_entry": "committed entry kept",
    "power_cut_during_append": "recovered from a power cut",
    "power_cut_after_election": "recovered from a power cut",
    "power_cut_after_commit": "recovered from a power cut",
    "power_cut_during_snapshot": "recovered from a power cut",
    "power_cut_during_vote": "recovered from a power cut",
    "exceed_inflight_requests": "in-flight limit exceeded",
    "exceed_inflight_bytes": "in-flight limit exceeded",
    "higher_term": "higher term",
    "late_responses": "late responses",
    "interrupt_snapshot": "snapshot interrupted",
    "resend_old_request": "duplicate request",
    "ask_non_leader": "client refused",
    "reconnect": "peer ",
    "split_vote": "split vote",
    "slow_follower": "slow follower",
    "respond_to_pre_votes": "pre-votes",
    "stray_timeout_now": "stray",
    "tear_last_write": "torn write",
    "election_timeout": "election timeout",
    "append_from_second_leader": "second leader refused",
    "invalid_acknowledgment": "invalid acknowledgment",
}
"""For the functions of steps that do nothing in some states, the prefix of the event that proves that they
took effect.
"""
