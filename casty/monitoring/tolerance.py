"""Computes how many voters may fail if some of them cannot reach each other. Pure."""

from collections.abc import Collection, Mapping


def failure_tolerance(missing_links: Mapping[str, Collection[str]], needed: int) -> int:
    """Return how many of the working voters may fail, whichever they are, and still leave one that can lead.

    In any group of voters, the one with the most up-to-date log can get the votes of all that it reaches in the
    group (paper §5.4.1). Nobody knows in advance which voter that is, so a group is only as good as its worst
    connected member. Repeatedly leaving that member out finds the best group. The result is a lower bound, and
    is exact if no link is missing.

    Args:
        missing_links: For each working voter, the voters that it has no connection with.
        needed: The number of votes that make a majority.

    Returns:
        The number of failures, which is negative if too few voters work.
    """
    group = set(missing_links)
    if len(group) < needed:
        return len(group) - needed
    tolerance = 0
    while len(group) > needed + tolerance:
        votes, worst = min((len(group.difference(missing_links[voter])), voter) for voter in group)
        tolerance = max(tolerance, votes - needed)
        group.remove(worst)
    return tolerance
