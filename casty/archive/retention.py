"""Decides which backups and ownership records to delete from an archive (ACTOR-127). Does no I/O.

A *chain*, which is a backup and the log after it, expires once enough newer ones exist, whichever cluster wrote
it. The exception is the last backup of a cluster that used to own the archive. Replacing that owner may have
been a mistake, so its chain is *kept* until an operator deletes it. `casty.archive.expiry` carries out these
decisions.

Times are Unix milliseconds, and `days` is the `archive_days` option.
"""

from collections.abc import Collection, Sequence

from casty.archive import chains, decisions
from casty.archive.chains import Chain
from casty.archive.coverage import Span
from casty.archive.timelines import Listing


def may_expire(listing: Listing, current: Chain) -> bool:
    """Return whether the leader that is adding log entries to the backup `current` may delete expired ones.

    It may not if the archive has changed owners since that backup began, or may mix the data of several
    clusters or copies of one.
    """
    return current in listing.chains_of(listing.current) and not listing.is_ambiguous(listing.current)


def newest_chains(usable: Collection[Chain], days: int) -> list[Chain]:
    """Return the newest `days` backup chains, oldest first. They are retained whatever their age.

    Age alone would let a clock that jumps ahead for a moment expire every chain but the last.
    """
    return sorted(usable)[-days:]


def needed_chains(usable: Collection[Chain], now: int, days: int) -> list[Chain]:
    """Return the backups in `usable` that a restore to any time in the last `days` days needs, oldest first.

    They include the last backup from before that period, and always at least the newest `days` backups.
    """
    ordered = sorted(usable)
    old = [chain for chain in ordered if chain.time <= _start_of_period(now, days)]
    if not old:
        return ordered
    oldest_needed = min(old[-1], newest_chains(usable, days)[0])
    return [chain for chain in ordered if chain >= oldest_needed]


def expired_chains(
    listed: Sequence[Chain], complete: Collection[Chain], needed: Sequence[Chain], now: int
) -> list[Chain]:
    """Return the backups that are older than all `needed` ones, or whose upload has been abandoned.

    An upload counts as abandoned if it is unfinished after a day, and a later backup is needed. The caller must
    still exclude the backups that `kept_chains` protects.

    Args:
        listed: The archive's backups, oldest first, up to the one that the leader is writing.
        complete: Those in `listed` whose backup file exists, even if it is damaged.
        needed: The backups that the retention period requires, as returned by `needed_chains`.
        now: The cluster's time, in Unix milliseconds.
    """
    if not needed:
        return []

    def is_abandoned(chain: Chain) -> bool:
        return chain not in complete and chain.time <= now - decisions.DAY_MS

    def is_replaced(chain: Chain) -> bool:
        return chain in complete and chain < needed[0]

    return [chain for chain in listed if chain < needed[-1] and (is_replaced(chain) or is_abandoned(chain))]


def kept_chains(listing: Listing, spans: Sequence[Span], usable: Collection[Chain]) -> list[Chain]:
    """Return the backup chains that never expire, because they hold an earlier owner's last data.

    They are sorted from oldest to newest.

    Args:
        listing: The archive's contents, including its past and present owners.
        spans: The chains to consider, oldest first. For each owner, include all of its non-empty chains or none
            of them.
        usable: All chains in the archive that have an intact backup.
    """
    kept: list[Chain] = []
    for timeline in listing.timelines[:-1]:
        own = [span for span in spans if listing.timeline_of(span.chain) == timeline]
        complete = [span for span in own if span.is_complete]
        if listing.is_ambiguous(timeline):
            kept += [span.chain for span in own]
        elif complete:
            # A chain grows until its successor's backup is stored, so the newest is not always the longest.
            last = max(reversed(complete), key=lambda span: span.last_index)
            is_end_unknown = any(span.may_outrun(complete) for span in complete)
            if is_end_unknown or last.problem is not None or complete[-1].problem is not None:
                kept += [span.chain for span in complete]  # an older one may be the last that can be restored
            elif listing.is_outlived(timeline) or not _is_continued(listing, complete, usable):
                kept.append(last.chain)
    return sorted(kept)


def _is_continued(listing: Listing, complete: Sequence[Span], usable: Collection[Chain]) -> bool:
    """Return whether a later owner of the archive has backed up all the data of an earlier one.

    It has if it was restored from the earlier owner's last log entry, and has an intact backup of its own.

    Args:
        listing: The archive's contents, including its past and present owners.
        complete: The earlier owner's chains that have a backup, oldest first.
        usable: All chains in the archive that have an intact backup.
    """
    newest = complete[-1].chain
    timeline = listing.timeline_of(newest)
    end = max(span.last_index for span in complete)
    for successor in {listing.timeline_of(chain) for chain in usable}:
        if successor.number <= timeline.number or successor.restored_from is None:
            continue
        (source,) = chains.chains_among([successor.restored_from.chain])
        # Once the next timeline has expired with its record, its chains' times seem to belong to this one.
        is_own_chain = listing.timeline_of(source) == timeline and source <= newest
        if is_own_chain and successor.restored_from.last_index >= end:
            return True
    return False


def expired_records(listing: Listing, now: int, days: int) -> list[str]:
    """Return the names of the archive's folders that only describe former owners, and can be deleted.

    The records of a cluster that used to own the archive expire once it has no backup left, and a later owner
    has a backup that is at least `days` days old. Deleting one sooner would free its name for a cluster that is
    still trying to claim the archive under it.
    """
    occupied = {listing.timeline_of(chain) for chain in listing.chains}
    if any(timeline.damage is not None for timeline in occupied):
        return []  # its chains may belong to the timeline before it
    old = [chain for chain in listing.chains if chain.time <= _start_of_period(now, days)]
    if not old:
        return []
    first_in_period = listing.timeline_of(old[-1]).number
    numbers_in_use = {timeline.number for timeline in occupied}
    return sorted(
        folder
        for folder, number in listing.record_folders.items()
        if number < first_in_period and number not in numbers_in_use
    )


def _start_of_period(now: int, days: int) -> int:
    return now - days * decisions.DAY_MS
