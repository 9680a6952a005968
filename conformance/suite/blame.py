"""Attributes a failure to rules. A rule is reported as broken only if a check tested it directly.

A step that many cases share cites the rule that it waits for, but that says little about the cause: a node that
counts the wrong voters fails in the step "ask for votes", and one that has lost an entry in the step "start".
So only these test a rule:

1. An invariant.
2. A check of the case itself that names the rule.
3. A setup step that names the rule and has seen something wrong. Silence may have any cause.

Any other failure has only candidates: the rules of its step and, once the setup is over, those of its case.
"""

from __future__ import annotations

import re
import traceback
from collections.abc import Iterable
from typing import Final, NamedTuple

from conformance import _protocol as protocol
from conformance._rules import RULES
from conformance.case import Case
from conformance.outcome import ExpectationFailed

_CITED: Final = re.compile(r"\b[A-Z]+-\d+[a-z]?\b")
_SHARED: Final = ("conformance.harness.", "conformance.cases.common.steps")
"""The modules with shared steps."""
_DECIDED_BY: Final = {
    protocol.PRE_VOTE_RESPONSE: ("PREVOTE-2",),
    protocol.VOTE_RESPONSE: ("VOTE-2", "VOTE-3"),
    protocol.APPEND_ENTRIES_RES: ("APPEND-2", "APPEND-7"),
}
"""The rules that decide what these answers say. They are candidates in a case about other families of rules."""


class Blame(NamedTuple):
    """The rules that a failure breaks. If it has none, the rules that could have caused it, the likeliest
    first."""

    rules: list[str]
    candidates: list[str]


def cited(text: str) -> list[str]:
    """The rules that a text names, in their order."""
    return [id for id in dict.fromkeys(_CITED.findall(text)) if id in RULES]


def blame(case: Case, failure: ExpectationFailed) -> Blame:
    """Attributes a failure of the case to rules."""
    about, named = case.rules, cited(failure.expected)
    if failure.candidates and not failure.rules:
        return Blame([], [*dict.fromkeys(failure.candidates)])
    if failure.setup_step is not None and not failure.rules:
        is_silence = bool(failure.seconds) or failure.is_cut_off
        if named and not is_silence:
            return Blame(named, [])
        return Blame([], [*dict.fromkeys([*named, *failure.setup_step.rules])])
    if failure.rules or (named and not _is_shared(case, failure)):
        return Blame([*failure.rules] or named, [])
    step = [*named]
    if failure.frame is not None and failure.end > failure.start:
        step += [
            id for id in _DECIDED_BY.get(failure.frame.type, ()) if _families([id]).isdisjoint(_families(about))
        ]
    return Blame([], [*dict.fromkeys([*about, *step])])


def _is_shared(case: Case, failure: ExpectationFailed) -> bool:
    """Whether a shared step has failed. A helper of cases is one if it cites only other rules."""
    first = failure.__context__
    if isinstance(first, ExpectationFailed) and cited(first.expected) == cited(failure.expected):
        return _is_shared(case, first)  # the case has only added words to it
    frames = [frame for frame, _ in traceback.walk_tb(failure.__traceback__)]
    if not frames or frames[-1].f_code.co_name == case.run.__name__:
        return False
    module: str = frames[-1].f_globals["__name__"]
    is_foreign = set(cited(failure.expected)).isdisjoint(case.rules)
    return module.startswith(_SHARED) or (module.startswith("conformance.cases.") and is_foreign)


def _families(rules: Iterable[str]) -> set[str]:
    return {rule.partition("-")[0] for rule in rules}
