"""A Sphinx extension that turns each rule id in a page or docstring, such as ACTOR-41, into a link.

A rule is defined by a heading that consists of its id. Ids in code, headings and existing links stay as they
are.
"""

import re
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

from docutils import nodes
from sphinx.application import Sphinx

HEADING = re.compile(r"^### ([A-Z]+-\d+)$", re.MULTILINE)
CITATION = re.compile(r"(?<![\w-])[A-Z]+-\d+(?![\w-])")
UNLINKED = (nodes.FixedTextElement, nodes.literal, nodes.reference, nodes.title)
"""Elements whose text never becomes a link."""


@cache
def find_rules(sources: Path) -> dict[str, str]:
    """Map each rule id to the name of the document in `sources` that defines it."""
    return {
        rule: page.relative_to(sources).with_suffix("").as_posix()
        for page in sources.rglob("*.md")
        for rule in HEADING.findall(page.read_text(encoding="utf-8"))
    }


def link_rules(document: nodes.Element, url_of: Callable[[str], str | None]) -> None:
    """Replace the rule ids in `document` with links. `url_of` returns None for an id that is not a rule."""
    for text in list(document.findall(nodes.Text)):
        if CITATION.search(text) and _may_link(text):
            text.parent.replace(text, list(_split(str(text), url_of)))


def _may_link(text: nodes.Text) -> bool:
    ancestor: nodes.Element | None = text.parent
    while ancestor and not isinstance(ancestor, UNLINKED):
        ancestor = ancestor.parent
    return not ancestor


def _split(text: str, url_of: Callable[[str], str | None]) -> Iterator[nodes.Node]:
    position = 0
    for citation in CITATION.finditer(text):
        url = url_of(citation[0])
        if url is not None:
            yield nodes.Text(text[position : citation.start()])
            yield nodes.reference("", citation[0], internal=True, refuri=url)
            position = citation.end()
    yield nodes.Text(text[position:])


def _on_doctree_resolved(app: Sphinx, document: nodes.document, name: str) -> None:
    rules = find_rules(Path(app.srcdir))

    def url_of(rule: str) -> str | None:
        if rule not in rules:
            return None
        return f"{app.builder.get_relative_uri(name, rules[rule])}#{rule.lower()}"

    link_rules(document, url_of)


def setup(app: Sphinx) -> None:
    """Register the extension. Sphinx calls this function."""
    app.connect("doctree-resolved", _on_doctree_resolved)
