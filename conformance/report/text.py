"""Formats case descriptions and failure reports as text."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from textwrap import fill
from typing import Final

from conformance._rules import RULES, Rule
from conformance.case import Case, Layer
from conformance.outcome import Outcome, State

WIDTH: Final = 112
_INDENT: Final = 9
STORE_PASS: Final = (
    "A pass means that the histories observed in these runs were linearizable. It does not prove "
    "that the store follows every rule of Raft, or that it is safe under other faults."
)


def explanation(case: Case, width: int = WIDTH) -> str:
    """The full description of a case, for `conformance explain`."""
    lines = [f"{case.id}  {case.title}", f"  {case.level}, {case.layer}, {case.harm}{_needs(case)}", ""]
    lines += [
        _part(name, getattr(case, name), width)
        for name in ("given", "when", "expect", "why", "hint")
        if getattr(case, name)
    ]
    for id in case.rules:
        lines += ["", rule_text(RULES[id], width)]
    return "\n".join(lines)


def rule_text(rule: Rule, width: int = WIDTH) -> str:
    """A rule with its level, place and reason."""
    indent = " " * 4
    lines = [
        f"  {rule.id} ({rule.level}, {_place(rule)})",
        fill(rule.text, width, initial_indent=indent, subsequent_indent=indent),
        *_clauses(rule, indent, width),
    ]
    if rule.why:
        lines.append(fill(rule.why, width, initial_indent=indent, subsequent_indent=indent))
    return "\n".join(lines)


def _clauses(rule: Rule, indent: str, width: int) -> Iterator[str]:
    """One numbered paragraph for each clause."""
    for number, clause in enumerate(rule.clauses, 1):
        label = f"{indent}{number}. "
        yield fill(clause, width, initial_indent=label, subsequent_indent=" " * len(label))


def failure(case: Case, outcome: Outcome, width: int = WIDTH) -> str:
    """One failure as the console shows it: rule, steps of the case, expectation, bytes, reason, and how to
    repeat it."""
    if outcome.setup_step:
        return setup_failure([outcome], width)
    return "\n".join([_head(case, outcome, width), *_body(case, outcome, width)])


def group_setup_failures(outcomes: Iterable[Outcome]) -> list[list[Outcome]]:
    """Groups the unexpected setup failures by step and broken rules. Each group starts with its worst state."""
    groups: dict[tuple[str, ...], list[Outcome]] = {}
    for outcome in sorted(outcomes, key=lambda each: (each.state is not State.FAIL, each.case, each.repeat)):
        if is_setup_failure(outcome):
            groups.setdefault((outcome.setup_step, *outcome.rules), []).append(outcome)
    return [*groups.values()]


def is_setup_failure(outcome: Outcome) -> bool:
    """Whether a case failed during its setup, and the baseline does not expect it to fail."""
    return bool(outcome.setup_step) and outcome.state in (State.FAIL, State.NONSTRICT)


def setup_failure(group: Sequence[Outcome], width: int = WIDTH) -> str:
    """Formats one report for all cases that failed in the same setup step, with the evidence of the first."""
    first = group[0]
    ids = sorted({outcome.case for outcome in group})
    lines = [
        fill(f"{first.state} in setup, while {first.setup_step}  seed={seed_of(first)}", width),
        _part("cases", " ".join(ids), width),
    ]
    if len(ids) > 1:
        note = f"These {len(ids)} cases stopped before their own checks. The details are from {first.case}."
        lines.append(_part("note", note, width))
    return "\n".join([*lines, *_rules(first, width), *_evidence(first, width), *_artifacts(first, width)])


def counted(count: int, noun: str) -> str:
    """Formats a count with its noun, such as "1 case" or "2 cases"."""
    return f"{count} {noun}{'s' * (count != 1)}"


def _head(case: Case, outcome: Outcome, width: int) -> str:
    left = f"{outcome.state} {case.id} {case.level}  {case.title}"
    right = f"{outcome.seconds:.2f}s  seed={seed_of(outcome)}"
    room = width - len(right) - 2
    if len(left) > room:
        return f"{fill(left, width, subsequent_indent='     ')}\n{right:>{width}}"
    return f"{left:<{room}}  {right}"


def _body(case: Case, outcome: Outcome, width: int) -> Iterator[str]:
    rules = outcome.rules
    is_about_them = not rules or not set(rules).isdisjoint(case.rules) or bool(outcome.candidates)
    yield from _rules(outcome, width)
    if not is_about_them:
        yield _part(
            "note", f"{case.id} tests {', '.join(case.rules)}, but this failure has a different cause.", width
        )
    for name in ("given", "when", "expect"):
        yield _part(name, getattr(case, name), width)
    yield from _evidence(outcome, width)
    if is_about_them or case.layer is Layer.LIVE:
        yield _part("why", case.why, width)
        if case.hint:
            yield _part("hint", case.hint, width)
    elif why := " ".join(RULES[id].why for id in rules if RULES[id].why):
        yield _part("why", why, width)
    yield from _artifacts(outcome, width)


def _rules(outcome: Outcome, width: int) -> Iterator[str]:
    rules = outcome.rules
    if outcome.candidates and not rules:
        if len(outcome.candidates) == 1:
            attribution = "The following rule is the likely cause."
        else:
            attribution = "The failure cannot be attributed to a single rule."
        yield _part("rule", f"{attribution} See `got` for what happened.", width)
    for id in (*rules, *outcome.candidates):
        rule = RULES[id]
        yield _part("rule" if id in rules else "maybe", f"{id} ({_place(rule)}): {rule.text}", width)
        yield from _clauses(rule, " " * _INDENT, width)


def _evidence(outcome: Outcome, width: int) -> Iterator[str]:
    for number, step in enumerate(outcome.steps):
        yield _part("" if number else "steps", step, width)
    if outcome.expected:
        yield _part("wanted", outcome.expected, width)
    if outcome.got:
        yield _part("got", outcome.got, width)
    if outcome.frame:
        yield _part("", f"{outcome.frame}{':' if outcome.hexdump else ''}", width)
    yield from (f"{' ' * _INDENT}{line}" for line in outcome.hexdump.splitlines())
    if outcome.reason:
        yield _part("reason", outcome.reason, width)
    for rerun in outcome.reruns:
        yield _part("rerun", rerun, width)
    for note in outcome.notes:
        yield _part("note", note, width)


def _artifacts(outcome: Outcome, width: int) -> Iterator[str]:
    if outcome.artifacts:
        folder = nearby(outcome.artifacts)
        yield _part("kept", folder, width)
        yield _part("again", f"{program()} replay {folder}", width)


def program() -> str:
    """The command that started the suite. `tools/dev` sets it, because `conformance` may not be on the PATH."""
    return os.environ.get("CONFORMANCE") or "conformance"


def seed_of(outcome: Outcome) -> str:
    """The seed of the run, without the part that the case adds."""
    return outcome.seed.partition("/")[0]


def nearby(path: str | Path) -> str:
    """The path relative to the current directory, if that is shorter."""
    relative = os.path.relpath(path)
    return relative if len(relative) < len(str(path)) else str(path)


def printable(text: str) -> str:
    """The text with control characters escaped, because a node may send some that change the terminal."""
    return "".join(
        c if c.isprintable() or c == "\n" else c.encode("unicode_escape", "surrogatepass").decode()
        for c in text
    )


def shortened(text: str, most: int) -> str:
    """The text, cut to at most `most` characters."""
    return text if len(text) <= most else text[: most - 1] + "…"


def _place(rule: Rule) -> str:
    return f"{rule.place}, {rule.source}" if rule.source else rule.place


def _part(name: str, text: str, width: int) -> str:
    """One paragraph with its label."""
    return fill(
        printable(text),
        width,
        initial_indent=f"  {name:<{_INDENT - 3}} ",
        subsequent_indent=" " * _INDENT,
        break_on_hyphens=False,
    )


def _needs(case: Case) -> str:
    needs = sorted(case.capabilities) + sorted(case.tools) + sorted(case.tags)
    return f"; needs {', '.join(needs)}" if needs else ""
