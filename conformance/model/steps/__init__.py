"""The registry of the kinds of step that a plan can contain."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from conformance.model.plan import Choices
from conformance.model.steps import campaigning, crashing, following, leading
from conformance.model.trial import Trial


class Kind(NamedTuple):
    """What a step does, and the capabilities that it needs."""

    run: Callable[[Trial, Choices], Awaitable[None]]
    needs: tuple[str, ...] = ()
    may_burst: bool = False
    """Whether it may begin while requests are in flight."""


KINDS: Final = {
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
        Kind(leading.quorum_responds),
        Kind(leading.minority_responds),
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

REQUIRED_EVENTS: Final = {
    "follower_responds": "answer",
    "respond_to_candidate": "ballot",
    "campaign": "campaign",
    "check_quorum": "quorum lost",
    "compact": "log compacted",
    "overwrite_committed_entry": "committed entry defended",
    "power_cut_during_append": "outage",
    "power_cut_after_commit": "outage",
    "power_cut_during_snapshot": "outage",
    "power_cut_during_vote": "outage",
    "exceed_inflight_requests": "flood",
    "exceed_inflight_bytes": "flood",
    "higher_term": "higher term",
    "interrupt_snapshot": "snapshot interrupted",
    "resend_old_request": "late request",
    "ask_non_leader": "client refused",
    "reconnect": "peer ",
    "split_vote": "split vote",
    "slow_follower": "late follower",
    "respond_to_pre_votes": "pre-votes",
    "stray_timeout_now": "stray",
    "tear_last_write": "torn write",
    "election_timeout": "election timeout",
    "append_from_second_leader": "second leader refused",
    "invalid_acknowledgment": "void answer",
}
"""These kinds do nothing in some states. Such a step counts as reached only with an event that begins so."""
