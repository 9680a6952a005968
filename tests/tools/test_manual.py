"""Tests of the pages prepared for Sphinx. `tools/dev docs` builds the site and checks its links."""

import re
from pathlib import Path

from casty import DistributedActorSystem
from manual import api
from manual.pages import Site
from tests.support import DOCS

REFERENCE = DOCS / "reference"


def test_the_reference_describes_each_public_name_once() -> None:
    blocks = api.BLOCK.findall((REFERENCE / "api.md").read_text())
    grouped = [f"{api.GROUPED_CLASS}.{member}" for member in api.public_members(api.GROUPED_CLASS)]
    assert sorted(" ".join(blocks).split()) == sorted([*api.PUBLIC, *grouped])


def test_a_node_shows_the_methods_of_its_mixins() -> None:
    """The API reference lists every public member of `DistributedActorSystem`, there or under `ActorSystem`."""
    shown = api.public_members("casty.DistributedActorSystem").keys() | api.public_members("casty.ActorSystem")
    assert shown == {name for name in dir(DistributedActorSystem) if not name.startswith("_")}


def test_the_glossary_is_sorted_and_each_term_is_used_where_it_points() -> None:
    text = (DOCS / "concepts.md").read_text().partition("## Glossary")[2]
    rows = re.findall(r"^\| \*\*(.+?)\*\*.*\]\(([^)#]+).*\) \|$", text, re.MULTILINE)
    assert len(rows) == text.count("| **") > 15
    assert rows == sorted(rows)
    pages = {link: (DOCS / link).read_text().lower() for _, link in rows}
    assert [term for term, link in rows if term not in pages[link]] == []


def test_lists_make_the_contents_and_links_lead_to_pages_of_the_site(tmp_path: Path) -> None:
    root, site = tmp_path.resolve() / "repository", tmp_path / "site"
    files = {
        "casty/docs/index.md": "## Use\n- [Tasks](guides/index.md)\n## Build\n- [Rules](../../spec/README.md)",
        "casty/docs/guides/index.md": "- [Z](z.md): first\n- [B](b.md): second",
        "casty/docs/guides/a.md": "[x](../../../spec/README.md#x) [y](../deploy) [z](gone.md) `f[T](x)`",
        "casty/docs/guides/b.md": "```python\nf[T](x)\n```",
        "casty/docs/guides/z.md": "",
        "casty/docs/deploy/node.service": "[Unit]\nAfter=<network>\n",
        "spec/README.md": "",
    }
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    pages = Site(root)
    pages.write(site)
    assert pages.problems == ["casty/docs/guides/a.md: gone.md does not exist"]
    assert re.findall(r":caption: (.*)\n\n(.*)\n```", (site / "index.md").read_text()) == [
        ("Use", "Tasks </guides/index.md>"),
        ("Build", "Rules </spec/README.md>"),
    ]
    assert "Z </guides/z.md>\nB </guides/b.md>\n/guides/a.md\n```" in (site / "guides/index.md").read_text()
    assert "(../spec/README.md#x) [y](../source/casty/docs/deploy.md)" in (site / "guides/a.md").read_text()
    assert "(deploy/node.service.md)" in (site / "source/casty/docs/deploy.md").read_text()
    assert "&lt;network&gt;" in (site / "source/casty/docs/deploy/node.service.md").read_text()
