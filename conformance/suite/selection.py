"""Selects cases by id, group, rule, tag, layer and level."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase

from conformance.case import Case, Level


class SelectionError(ValueError):
    """A pattern matches no case, or no case is left."""


def select(
    cases: Iterable[Case],
    patterns: Sequence[str] = (),
    *,
    layers: Sequence[str] = (),
    level: str = "strict",
    nightly: bool = False,
    profile: str = "protocol",
) -> list[Case]:
    """The cases that match one of the patterns, or all cases. A pattern is an id, a pattern of ids, a group,
    a rule or a tag.

    Cases with the tag `nightly` need the option `nightly` or their id. Raises `SelectionError` if a pattern
    matches no case, or if no case is left.
    """
    every = list(cases)
    cases = [case for case in every if case.profile == profile]
    for pattern in patterns:
        if not any(_fits(case, pattern) for case in cases):
            if other := next((case.profile for case in every if _fits(case, pattern)), None):
                raise SelectionError(f"{pattern!r} needs --profile {other}")
            if profile == "store":
                names = ", ".join(tag for case in cases for tag in case.tags)
                raise SelectionError(f"{pattern!r} matches no case; give an id (V-01) or a name: {names}")
            known = ", ".join(dict.fromkeys(case.group for case in cases))
            raise SelectionError(
                f"{pattern!r} matches no case; give an id (E-06), a pattern (E-*), a rule (VOTE-3) or a group: "
                f"{known}"
            )
    chosen = [
        case
        for case in cases
        if (not patterns or any(_fits(case, pattern) for pattern in patterns))
        and (not layers or case.layer in layers)
        and (level == "strict" or case.level is Level.CORE)
        and ("nightly" not in case.tags or nightly or case.id in patterns)
    ]
    if not chosen:
        fits = select(cases, patterns, nightly=True, profile=profile)
        asleep = [case.id for case in fits if "nightly" in case.tags]
        if not nightly and len(asleep) == len(fits):
            raise SelectionError(
                f"no cases selected: {' '.join(asleep)} only run with --nightly or by their ids"
            )
        raise SelectionError("no cases selected: no matching case has this layer and level")
    return chosen


def _fits(case: Case, pattern: str) -> bool:
    names = {case.group, *case.rules, *case.tags}
    return fnmatchcase(case.id, pattern) or pattern.replace(" ", "-") in names
