"""Generates `report.html`, which shows all results of a run on one page."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from conformance._rules import RULES
from conformance.outcome import Outcome, State
from conformance.report.deviations import EXPLANATION
from conformance.report.evidence import Evidence
from conformance.report.html import SIGNS, TONES, document, pill, text, worst
from conformance.report.safety import HELD, INCOMPLETE, NOT_TESTED, describe_held
from conformance.report.text import STORE_PASS, counted, group_setup_failures, is_setup_failure, shortened

type Json = Mapping[str, Any]

_TONE_OF_STATUS = {0: "good", 1: "bad", 2: "odd", 3: "odd", 130: "odd"}
_FINDINGS = (State.FAIL, State.XPASS, State.HARNESS_ERROR, State.INCONCLUSIVE, State.NONSTRICT)


def page(results: Json, folder: Path) -> str:
    """Render the HTML report of a run.

    Args:
        results: The contents of `results.json`.
        folder: The run's output directory, from which the artifacts of failed cases are read.
    """
    by_case: dict[str, list[Json]] = {}
    for outcome in results["outcomes"]:
        by_case.setdefault(outcome["case"], []).append(outcome)
    evidence = Evidence(folder)
    parts = [
        *_header(results),
        *_matrix(results, by_case),
        *_findings(results),
        *_setup_failures(results, evidence),
        *_groups(results, by_case, evidence),
        _footer(results),
    ]
    return document(f"Conformance of {results['impl']}", "\n".join(parts), script=True)


def _header(results: Json) -> Iterator[str]:
    total = sum(results["summary"].values())
    yield '<header><p class="kicker">Conformance report</p>'
    yield f"<h1>{text(results['impl'])}</h1>"
    tone = TONES[State.INCOMPLETE] if results["verdict"] == INCOMPLETE else _TONE_OF_STATUS[results["status"]]
    yield f'<p class="sentence {tone}">{text(_verdict_sentence(results))}</p>'
    if any(case["group"] == "store" for case in results["cases"].values()):
        yield f"<p>{STORE_PASS}</p>"
    yield from _safety(results.get("safety", []))
    yield from _incomplete_cases(results["outcomes"])
    yield from _deviations(results.get("deviations", []))
    selected = f"{results['selected']} selected{_selection_phrase(results)}"
    is_library = any(case["group"] == "library" for case in results["cases"].values())
    nothing_declared = "no options in its greeting" if is_library else "no capabilities"
    facts = {
        "command": f"<code>{text(shlex.join(results['command']))}</code>",
        "cases": f"{total} of {selected}, in {results['seconds']:.1f} s",
        "declares": text(", ".join(results["capabilities"]) or nothing_declared),
        "seed": f"<code>{text(results['seed'])}</code>, timeouts × {results['scale']:g}",
        "ended": text(f"{results['ended']}, {results['system']}"),
    }
    yield '<dl class="facts">' + "".join(f"<dt>{k}</dt><dd>{v}</dd>" for k, v in facts.items()) + "</dl>"
    if results["trouble"]:
        yield f'<p class="trouble">{text(chr(10).join(results["trouble"]))}</p>'
    yield '<div class="tally">'
    for state, count in results["summary"].items():
        yield (
            f'<button data-state="{state}" aria-pressed="true">'
            f'<span class="{TONES[state]}">{SIGNS[state]} {state}</span> {count}</button>'
        )
    yield '<input id="search" type="search" placeholder="id, word, rule" aria-label="search">'
    yield '<button id="unfold">unfold</button></div></header>'


def _safety(assessments: list[Json]) -> Iterator[str]:
    if not assessments:
        return
    yield '<table class="safety"><caption>Raft safety properties</caption><tbody>'
    for each in assessments:
        checks = ", ".join([*each["rules"], *each["invariants"]])
        yield f'<tr><th scope="row" title="{text(checks)}">{text(each["name"].capitalize())}'
        yield f"<small>{text(each['statement'])}</small></th>"
        if each["verdict"] == NOT_TESTED:
            yield f'<td><span class="pill none">{NOT_TESTED}</span></td><td></td></tr>'
            continue
        if each["verdict"] == HELD:
            yield f'<td><span class="pill none">{HELD}</span></td>'
            yield f"<td>{describe_held(each['held_trials'])}</td></tr>"
            continue
        details = counted(each["tested"], "case")
        if each["broken"]:
            details += f", broken in {_links(each['broken'])}"
        elif each["suspected"]:
            details += f", possibly broken in {_links(each['suspected'])}"
        if each["verdict"] == INCOMPLETE:
            details += f", could not complete {_links(each['incomplete'])}"
            label = f'<span class="pill {TONES[State.INCOMPLETE]}">{INCOMPLETE}</span>'
        else:
            label = pill(each["verdict"])
        if each.get("held_trials") and not each["broken"]:
            details += f"; {HELD} {describe_held(each['held_trials'])}"
        yield f"<td>{label}</td><td>{details}</td></tr>"
    yield "</tbody></table>"


def _incomplete_cases(outcomes: list[Json]) -> Iterator[str]:
    """Yield a table of what the machine lacked, with the cases that needed it."""
    by_reason: dict[str, set[str]] = {}
    for outcome in outcomes:
        if outcome["state"] == State.INCOMPLETE:
            by_reason.setdefault(outcome["reason"], set()).add(outcome["case"])
    if not by_reason:
        return
    yield '<table class="safety"><caption>Incomplete cases</caption><tbody>'
    for reason, ids in by_reason.items():
        yield f"<tr><td>{text(reason)}</td><td>{_links(sorted(ids))}</td></tr>"
    yield "</tbody></table>"


def _deviations(deviations: list[Json]) -> Iterator[str]:
    if not deviations:
        return
    yield f'<table class="safety"><caption>Deviations<small>{text(EXPLANATION)}</small></caption><tbody>'
    for each in deviations:
        yield f'<tr><th scope="row">{_links([each["case"]])}</th>'
        yield f"<td>{text(', '.join(each['rules']))}<small>source: {text(each['source'])}</small></td>"
        yield f"<td>{text(each['reason'])}</td></tr>"
    yield "</tbody></table>"


def _links(ids: Iterable[str]) -> str:
    return " ".join(f'<a href="#{id}">{id}</a>' for id in ids)


def _setup_failures(results: Json, evidence: Evidence) -> Iterator[str]:
    """Yield an HTML section for each failed setup step, with its cases and the first one's evidence."""
    groups = group_setup_failures(map(Outcome.from_dict, results["outcomes"]))
    if groups:
        yield '<h2 id="setup">Failures during setup</h2>'
    for group in groups:
        first = group[0]
        ids = sorted({outcome.case for outcome in group})
        yield f'<section class="setup inside"><h3>{pill(first.state)} while {text(first.setup_step)}</h3>'
        yield f"<p>This stopped {counted(len(ids), 'case')}: {_links(ids)}."
        yield f"The details are from {first.case}.</p>"
        for heading, rules in (("Broken rules", first.rules), ("Possible causes", first.candidates)):
            if rules:
                yield f"<h3>{heading}</h3>"
                yield from map(_render_rule, rules)
        yield from evidence.of(first.as_dict(), results["cases"][first.case])
        yield "</section>"


def _failed_in_setup(outcome: Json) -> bool:
    return is_setup_failure(Outcome.from_dict({**outcome}))


def _is_own_finding(outcome: Json) -> bool:
    return outcome["state"] in _FINDINGS and not _failed_in_setup(outcome)


def _setup_reference(outcome: Json) -> Iterator[str]:
    yield f'<p>This case <a href="#setup">failed during setup</a>, while {text(outcome["setup_step"])}: '
    yield f"wanted {text(outcome['expected'])}, got {text(outcome['got'])}.</p>"
    if outcome["artifacts"]:
        folder = text(outcome["artifacts"])
        yield f'<p>Saved in <a href="{folder}/">{folder}</a>.</p>'


def _selection_phrase(results: Json) -> str:
    """Return an HTML phrase with the arguments that selected the cases, or "" if there were none."""
    words = results.get("selection")
    return f" by <code>{text(shlex.join(words))}</code>" if words else ""


def _verdict_sentence(results: Json) -> str:
    counts = results["summary"]
    failed = counts.get(State.FAIL, 0) + counts.get(State.XPASS, 0)
    if results["verdict"] == INCOMPLETE:
        cases = counted(counts[State.INCOMPLETE], "case")
        return f"Incomplete: no failure was found, but this machine could not run {cases} in full."
    match results["status"]:
        case 0:
            part = " in the cases that ran" if results.get("selection") else ""
            return f"Conforms{part}: {counts.get(State.PASS, 0)} cases passed, none failed."
        case 1:
            failed = failed or counts.get(State.NONSTRICT, 0)  # with --strict
            return f"Does not conform: {failed} of {sum(counts.values())} cases failed."
        case 2:
            return "Inconclusive: no failure was found, but some cases have no result."
        case 130 if State.FAIL in counts:
            return f"Interrupted, but does not conform: {counted(counts[State.FAIL], 'case')} failed."
        case 130:
            return "Interrupted: the result says nothing about the node."
        case _ if any(outcome["reason"].startswith("the adapter") for outcome in results["outcomes"]):
            return "The adapter failed, so there is no verdict."
        case _:
            return "The suite or this machine failed: the result says nothing about the node."


def _matrix(results: Json, by_case: Mapping[str, list[Json]]) -> Iterator[str]:
    yield '<h2>All cases</h2><table class="matrix"><tbody>'
    for group, ids in _by_group(results):
        passed = sum(_state(by_case[id]) == State.PASS for id in ids)
        seconds = sum(outcome["seconds"] for id in ids for outcome in by_case[id])
        sums = f"{passed} of {len(ids)} · {seconds:.1f} s"
        yield f'<tr><th scope="row">{group}<span class="sum">{sums}</span></th>'
        tiles = "".join(_tile(id, results["cases"][id], _state(by_case[id])) for id in ids)
        yield f'<td><div class="tiles">{tiles}</div></td></tr>'
    yield "</tbody></table>"


def _tile(id: str, case: Json, state: str) -> str:
    sign = "" if state == State.PASS else f"{SIGNS[state]} "
    return (
        f'<a class="tile {TONES[state]}" href="#{id}" title="{text(f"{id}: {case['title']} {state}")}" '
        f"{_filter_attributes(id, case, state)}>{sign}{id}</a>"
    )


def _filter_attributes(id: str, case: Json, state: str) -> str:
    """Return the `data-` attributes by which the page's script filters a case."""
    words = " ".join(
        [id, case["title"], case["level"], case["layer"], case["harm"], case["group"], *case["rules"]]
    )
    return f'data-state="{state}" data-words="{text(words.lower())}"'


def _findings(results: Json) -> Iterator[str]:
    found = [outcome for outcome in results["outcomes"] if _is_own_finding(outcome)]
    if not found:
        return
    yield '<h2>Failures</h2><ol class="findings">'
    for outcome in found:
        id = outcome["case"]
        case = results["cases"][id]
        yield f'<li>{pill(outcome["state"])} <a href="#{id}">{id}</a> {text(case["title"])}'
        description = outcome["reason"] or f"wanted {outcome['expected']}, got {outcome['got']}"
        yield f"<p>{text(shortened(description, 260))}</p></li>"
    yield "</ol>"


def _groups(results: Json, by_case: Mapping[str, list[Json]], evidence: Evidence) -> Iterator[str]:
    for group, ids in _by_group(results):
        yield f'<section class="group"><h2>{group.capitalize()}</h2>'
        for id in ids:
            yield from _entry(id, results["cases"][id], by_case[id], evidence)
        yield "</section>"


def _entry(id: str, case: Json, outcomes: list[Json], evidence: Evidence) -> Iterator[str]:
    state = _state(outcomes)
    seconds = sum(outcome["seconds"] for outcome in outcomes)
    is_open = " open" if any(map(_is_own_finding, outcomes)) else ""
    attributes = _filter_attributes(id, case, state)
    yield f'<details class="entry" id="{id}" {attributes}{is_open}><summary>{pill(state)}'
    yield f'<span class="id mono">{id}</span><span class="what">{text(case["title"])}</span>'
    remarks = [case["level"]] if case["level"] != "core" else []
    if any(outcome.get("reruns") for outcome in outcomes):
        remarks.append("rerun")
    remarks += [case["layer"], f"{seconds:.2f} s" + (f" ({len(outcomes)}×)" if len(outcomes) > 1 else "")]
    yield f'<span class="aside">{" · ".join(remarks)}</span></summary><div class="inside">'
    for outcome in outcomes:
        if len(outcomes) > 1 and outcome["state"] != State.PASS:
            yield f"<h3>{pill(outcome['state'])} repeat {outcome['repeat']}</h3>"
        if _failed_in_setup(outcome):
            yield from _setup_reference(outcome)
        else:
            yield from evidence.of(outcome, case)
    yield _clauses(case, "given", "when", "expect", "why", "hint")
    if not all(map(_failed_in_setup, outcomes)):
        yield "<h3>The rules of the specification</h3>"
        found = [rule for each in outcomes for rule in each.get("rules", ())]
        for rule in dict.fromkeys([*found, *case["rules"]]):
            yield _render_rule(rule)
    yield "</div></details>"


def _clauses(case: Json, *names: str) -> str:
    labels = {"why": "why it matters"}
    rows = (f"<dt>{labels.get(name, name)}</dt><dd>{text(case[name])}</dd>" for name in names if case[name])
    return f'<dl class="clauses">{"".join(rows)}</dl>'


def _render_rule(id: str) -> str:
    """Render a rule of the specification as HTML, with its level, source, clauses and rationale."""
    rule = RULES.get(id)
    if rule is None:
        return f'<div class="norm"><p><b>{text(id)}</b></p></div>'
    source = f", {text(rule.source)}" if rule.source else ""
    why = f'<p class="reason">{text(rule.why)}</p>' if rule.why else ""
    head = f"<b>{rule.id}</b> ({rule.level}, {text(rule.place)}{source})"
    items = "".join(f"<li>{text(clause)}</li>" for clause in rule.clauses)
    clauses = f"<ol>{items}</ol>" if items else ""
    return f'<div class="norm"><p>{head}: {text(rule.text)}</p>{clauses}{why}</div>'


def _footer(results: Json) -> str:
    chosen = [*results.get("selection", ()), "--seed", results["seed"]]
    command = f"{shlex.join(chosen)} -- {shlex.join(results['command'])}"
    return (
        "<footer><p>Run again with the same seed:</p>"
        f'<pre class="wraps">conformance run {text(command)}</pre>'
        "<p>To run one case again, give its artifact folder to <code>conformance replay</code>. Random choices "
        "are the same again; the timing of processes and networks is not.</p></footer>"
    )


def _by_group(results: Json) -> Iterator[tuple[str, list[str]]]:
    for group in results["groups"]:
        ids = [id for id, case in results["cases"].items() if case["group"] == group]
        if ids:
            yield group, ids


def _state(outcomes: list[Json]) -> str:
    return worst([outcome["state"] for outcome in outcomes])
