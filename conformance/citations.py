"""Limits the rules that a failure cites to those of the run's level.

Cases, setup steps and invariants are shared by all levels, and cite rules from the whole specification. The
reader of a run at the level `raft` has read only the tutorial and the paper, so the functions here remove every
other rule from the suite's own prose. At the other levels, they change nothing.

Only the descriptions of cases and rules, which are written before a run, are ever reworded. What a run observes
may quote the node, and a node can name any rule, for example in an ERROR frame.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import cache
from typing import Final

from conformance._rules import RULES, Rule
from conformance.case import Case
from conformance.levels import RAFT_CAPABILITY_RULES, RAFT_STEPS, Level
from conformance.settings import Settings

_RULE_ID: Final = r"\b[A-Z]+-\d+[a-z]?\b"
_MENTION: Final = re.compile(_RULE_ID)
_FINAL_CITATION: Final = re.compile(rf" \({_RULE_ID}(, {_RULE_ID})*\)\Z")
_PARENTHESES: Final = re.compile(r" \(([^()]+)\)")


def cited(text: str) -> list[str]:
    """Return the ids of the specification's rules that `text` mentions, in order and without duplicates."""
    return [id for id in dict.fromkeys(re.findall(_RULE_ID, text)) if id in RULES]


def binding_rules(settings: Settings) -> Collection[str]:
    """Return the ids of the rules that bind the node under test, given the level and its capabilities."""
    if settings.level is not Level.RAFT:
        return RULES.keys()
    ids = {id for step in RAFT_STEPS for id in step.rules}
    for capability, rules in RAFT_CAPABILITY_RULES.items():
        if settings.expects(capability):
            ids.update(rules)
    return ids


@cache
def quoted_rules(level: Level) -> Mapping[str, Rule]:
    """Return the rules that reports can quote at a level, by id.

    At the level `raft`, each rule's source is a section of the paper or, failing that, a step of the tutorial.
    Only a capability's rule may have neither.
    """
    if level is not Level.RAFT:
        return RULES
    steps = {id: step.number for step in RAFT_STEPS for id in step.rules}
    ids = [*steps, *(id for rules in RAFT_CAPABILITY_RULES.values() for id in rules)]
    quoted: dict[str, Rule] = {}
    for id in ids:
        rule = RULES[id]
        citable = steps if id in steps else ids
        if rule.source not in ("", "casty"):
            source = _with_publication(rule.source)
        else:
            source = f"tutorial step {steps[id]}" if id in steps else rule.source
        quoted[id] = rule._replace(
            source=source,
            text=citing_only(citable, rule.text),
            why=citing_only(citable, rule.why),
            clauses=tuple(citing_only(citable, clause) for clause in rule.clauses),
        )
    return quoted


def _with_publication(source: str) -> str:
    """Name the publication in a rule's source, which the specification omits if it is the paper."""
    return f"Raft {source}" if source.startswith(("paper", "thesis")) else f"Raft paper {source}"


def quoted_case(case: Case, level: Level) -> Case:
    """Return a case as the reports describe it at a level, without references to rules outside that level."""
    ids = quoted_rules(level)
    return replace(
        case,
        rules=tuple(id for id in case.rules if id in ids),
        title=citing_only(ids, case.title),
        given=citing_only(ids, case.given),
        when=citing_only(ids, case.when),
        expect=citing_only(ids, case.expect),
        why=citing_only(ids, case.why),
        hint=citing_only(ids, case.hint),
    )


def limit_final_citation(ids: Collection[str], expected: str) -> str:
    """Remove the rules other than `ids` from the citation that ends an expectation, as in "a vote (VOTE-2)".

    The text before the citation is left alone, because it may quote a value that the node sent earlier.
    """
    return _FINAL_CITATION.sub(lambda citation: citing_only(ids, citation[0]), expected)


def citing_only(ids: Collection[str], text: str) -> str:
    """Return `text` without its references to rules other than `ids`.

    Such a reference is dropped from a list in parentheses. In a sentence, it becomes "the specification".
    Never pass a text that may quote a node: the report would show something that the node did not send.
    """

    def is_excluded(word: str) -> bool:
        return word in RULES and word not in ids

    def shorten_list(match: re.Match[str]) -> str:
        kept = [item for item in match[1].split(", ") if not is_excluded(item)]
        return f" ({', '.join(kept)})" if kept else ""

    text = _PARENTHESES.sub(shorten_list, text)
    return _MENTION.sub(lambda match: "the specification" if is_excluded(match[0]) else match[0], text)
