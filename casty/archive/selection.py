"""Decides which cluster's backups a restore uses, if the archive has had several owners (ACTOR-128).

It uses those of the cluster that owned the archive at the requested time or index. `casty.archive.coverage`
then chooses among that cluster's backups. If they may be mixed with another cluster's, the operator must say
which backup to use.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from casty.archive import coverage
from casty.archive.coverage import Span, Target
from casty.archive.timelines import Listing, Timeline
from casty.errors import UnusableStorageError

_HOW_TO_CHOOSE: Final = (
    "If the real cluster is still running, `casty status` and its log show how to make it the owner.\n"
    "Otherwise, inspect the chains with `casty export`, and select one with --chain. "
    "The newest may be a copy's."
)


def select(listing: Listing, spans: Sequence[Span], target: Target) -> tuple[Span, Target]:
    """Choose the backup chain from which to restore the time or log index in `target`.

    Args:
        listing: The archive's contents, including its past and present owners.
        spans: The chains that match `target.chain`, oldest first. There must be at least one.
        target: The requested state.

    Returns:
        The chain, and the point at which to stop replaying it, which is normally `target`. If the archive's
        owner was itself restored and has no backup yet, this is the point from which it was restored.

    Raises:
        UnusableStorageError: The archive does not hold the target, or it is unclear whose data is wanted.
    """
    timeline = _timeline_at(listing, spans, target)
    own = [span for span in spans if listing.timeline_of(span.chain) == timeline]
    if not target.chain:
        _require_one_history(listing, timeline, spans)
    elif len(own) > 1 and (listing.has_conflict(timeline) or timeline.damage is not None):
        # The chains of a cluster and of its clone have names of the same form, so each stands only for itself.
        problem = f"{_ambiguity_of(listing, timeline)}, and --chain matches {len(own)} of its chains"
        raise _refusal(f"{problem}\n{_HOW_TO_CHOOSE}", listing, spans)
    if any(span.is_complete for span in own) or target.chain or timeline.restored_from is None:
        if not own:
            raise _refusal(_no_chain_yet(timeline), listing, spans)
        return coverage.choose(own, target), target

    source, index = timeline.restored_from
    if own:
        # Its backup may have been lost rather than never finished, so the operator must accept the loss.
        problem = (
            f"the archive's owner has changes, but no backup to apply them to: {own[-1].problem}\n"
            f"Use --chain {source[-8:]} --until-index {index} for the state from which it was restored."
        )
        raise _refusal(problem, listing, spans)
    sources = [span for span in spans if span.chain.name == source]
    if not sources:
        raise _refusal(_no_chain_yet(timeline), listing, spans)
    stand_in = replace(target, until_index=index)
    return coverage.choose(sources, stand_in), stand_in


def _timeline_at(listing: Listing, spans: Sequence[Span], target: Target) -> Timeline:
    """Return the archive's period of ownership (timeline) that contains the time or log index in `target`.

    If `target` has neither, return the period of the newest backup that it names, or else the current period.
    """
    if target.until is not None:
        begun = [span for span in spans if span.chain.time <= target.until]
    elif target.until_index is not None:
        begun = [span for span in spans if span.first_index <= target.until_index]
    elif target.chain:
        begun = list(spans)
    else:
        return listing.current
    return listing.timeline_of(begun[-1].chain if begun else spans[0].chain)


def _require_one_history(listing: Listing, timeline: Timeline, spans: Sequence[Span]) -> None:
    if listing.is_ambiguous(timeline):
        raise _refusal(f"{_ambiguity_of(listing, timeline)}\n{_HOW_TO_CHOOSE}", listing, spans)


def _ambiguity_of(listing: Listing, timeline: Timeline) -> str:
    """Return the reason, for an error message, why the backups of one period may be from several clusters."""
    if timeline.damage is not None:
        return f"the archive's owner is unknown: {timeline.damage}"
    if listing.has_conflict(timeline):
        return "the archive has a conflict: a cluster and a copy of it have both written to it"
    count = len(listing.histories_of(timeline))
    return f"the archive has {count} histories, of different clusters or of copies of one"


def _no_chain_yet(timeline: Timeline) -> str:
    return (
        f"the owner of timeline {timeline.number} has no chain in the archive\n"
        "If it is running, wait for its first backup. Otherwise, select an earlier owner's data with --chain."
    )


def _refusal(problem: str, listing: Listing, spans: Sequence[Span]) -> UnusableStorageError:
    return UnusableStorageError("\n".join([problem, *describe(listing, spans)]))


def describe(listing: Listing, spans: Sequence[Span]) -> Iterator[str]:
    """Yield the lines that list an archive's backup chains, grouped by owner, with any conflicts.

    An archive that has never been taken over has only one timeline, which gets no heading.
    """
    for timeline in listing.timelines:
        own = [span for span in spans if listing.timeline_of(span.chain) == timeline]
        is_current = timeline == listing.current
        if not own and not is_current:
            continue
        if listing.current.number > 0:
            yield _heading(timeline, is_current=is_current)
        if listing.is_ambiguous(timeline):
            yield f"Restores from these chains need --chain, because {_ambiguity_of(listing, timeline)}."
        yield from coverage.describe(own)
        if not listing.stored.get(timeline.number):
            yield "  (no chain yet)"


def _heading(timeline: Timeline, *, is_current: bool) -> str:
    heading = f"Timeline {timeline.number}, {'current' if is_current else 'earlier'} owner"
    if timeline.owner is not None:
        heading += f" {timeline.owner.cluster}"
    if timeline.restored_from is not None:
        source, index = timeline.restored_from
        heading += f", restored from chain {source[-8:]} at entry {index}"
    return heading
