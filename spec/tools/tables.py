"""Write the tables of the pages, between `<!-- generated: NAME -->` and `<!-- end -->`.

NAME is one of `frame`, `limits`, `types`, `fields TYPE` (or `fields TYPE.form`), `structs`, `extensions`,
`errors`, `ask errors`, `rules PAGE` (or `rules PAGE ID…`, for one section of it), `example VECTOR-ID`.
"""

import re
from collections.abc import Callable, Iterable, Sequence

from spec.tools.examples import annotated
from spec.tools.protocol import Field, Protocol, Rule

_MARKED = re.compile(r"(<!-- generated: (?P<name>[^>]*?) -->\n)(?P<old>.*?)(<!-- end -->)", re.DOTALL)


def fill_in(page: str, text: str, protocol: Protocol) -> str:
    """Return the text of a page with its generated tables brought up to date.

    Raises:
        ValueError: A `<!-- generated: NAME -->` marker has no end marker, or its NAME is unknown.
    """
    if len(_MARKED.findall(text)) != text.count("<!-- generated:") or text.count(
        "<!-- generated:"
    ) != text.count("<!-- end -->"):
        raise ValueError(
            f"{page}: every <!-- generated: … --> needs its <!-- end -->, each on a line of its own"
        )

    def table(match: re.Match[str]) -> str:
        try:
            made = _made(match["name"], protocol)
        except LookupError as error:
            raise ValueError(f"{page}: unknown name {match['name']!r} in <!-- generated: … -->") from error
        return f"{match[1]}\n{made}\n\n{match[4]}"

    return _MARKED.sub(table, text)


def _made(name: str, protocol: Protocol) -> str:
    kind, _, rest = name.partition(" ")
    if rest and kind == "example":
        return annotated(rest, protocol)
    if rest and kind == "rules":
        return _rules(protocol, *rest.split())
    if rest and kind == "fields":
        return _fields(dict(protocol.shapes)[rest])
    return _WHOLE[name](protocol)


def _frame(protocol: Protocol) -> str:
    return _table(("field", "type", "meaning"), ((f"`{f.name}`", f.type, f.about) for f in protocol.frame))


def _limits(protocol: Protocol) -> str:
    rows = (
        (
            f"`{limit.name}`",
            f"{limit.value:,} {limit.unit}".strip(),
            "yes" if limit.configurable else "",
            limit.about,
            limit.why,
        )
        for limit in protocol.limits
    )
    return _table(("limit", "value", "configurable", "what", "why this number"), rows)


def _types(protocol: Protocol) -> str:
    rows = [
        (
            str(type.id),
            f"`{type.name}`",
            _FRAME_NAMES[type.frame_name],
            f"`{type.reply}`" if type.reply else "",
            type.about,
        )
        for type in protocol.types
    ]
    rows += [(str(id), "reserved", "", "", why) for id, why in protocol.reserved]
    return _table(
        ("type", "name", "frame name", "answered by", "meaning"), sorted(rows, key=lambda row: int(row[0]))
    )


_FRAME_NAMES = {
    "actor": "an actor's",
    "node": "the sender's node id",
    "empty": "empty",
    "any": "any",
}


def _fields(fields: Sequence[Field]) -> str:
    return _table(
        ("field", "type", "present", "meaning"),
        ((f"`{f.name}`", _type(f), "may be absent" if f.optional else "always", f.about) for f in fields),
    )


def _type(field: Field) -> str:
    if field.enum:
        return "str: " + ", ".join(f"`{choice}`" for choice in field.enum)
    return f"array of {field.list_of}" if field.list_of else field.type


def _structs(protocol: Protocol) -> str:
    parts = [
        f"**{struct.name}**, {'an array' if struct.form == 'array' else 'a map'}: {struct.about}\n\n"
        + _table(("field", "type", "meaning"), ((f"`{f.name}`", _type(f), f.about) for f in struct.fields))
        for struct in protocol.structs
    ]
    return "\n\n".join(parts)


def _extensions(protocol: Protocol) -> str:
    rows = ((str(e.code), f"`{e.name}`", e.body, e.about) for e in protocol.extensions)
    return _table(("code", "name", "body", "meaning"), rows)


def _errors(protocol: Protocol) -> str:
    rows = ((f"`{e.code}`", "closes" if e.connection == "close" else "stays", e.about) for e in protocol.errors)
    return _table(("code", "connection", "meaning"), rows)


def _ask_errors(protocol: Protocol) -> str:
    rows = ((f"`{e.code}`", e.happened, f"`{e.error}`", e.about) for e in protocol.ask_errors)
    return _table(("code", "handled?", "raised here as", "meaning"), rows)


def _rules(protocol: Protocol, page: str, *ids: str) -> str:
    """Return the rules of a page that `ids` names, in that order, or else all of its rules."""
    rules = {rule.id: rule for rule in protocol.rules if rule.page == page}
    if not rules:
        raise LookupError(page)
    return "\n\n".join(_rule(rules[id]) for id in ids or rules)


def _rule(rule: Rule) -> str:
    # The leader's page says once that all of its rules are Casty's own.
    about = f"{rule.level} · {rule.source}" if rule.source and rule.page != "leader" else rule.level
    why = f"\n\n*Why:* {rule.why}" if rule.why else ""
    clauses = "".join(f"\n{number}. {clause}" for number, clause in enumerate(rule.clauses, 1))
    text = f"{rule.text}\n{clauses}" if clauses else rule.text
    return f"### {rule.id}\n\n{about}\n\n{text}{why}"


_WHOLE: dict[str, Callable[[Protocol], str]] = {
    "frame": _frame,
    "limits": _limits,
    "types": _types,
    "structs": _structs,
    "extensions": _extensions,
    "errors": _errors,
    "ask errors": _ask_errors,
}


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)
