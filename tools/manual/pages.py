"""Prepares the Markdown pages of the repository for Sphinx.

The pages have no directives, so that they read well without the site. This module adds what Sphinx needs:

- The table of contents. In an index page, each list item that starts with a link makes its target a child.
  Unlisted pages come last under the nearest index page. The headings of the home page group the sidebar.
- A page for each source file and folder that is linked to.
- autodoc directives, in place of each block of the language `api`.
"""

import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import TextLexer, find_lexer_class_for_filename

from manual import api

DOCS = "casty/docs"
PAGES = (
    f"{DOCS}/**/*.md",
    "spec/**/*.md",
    "conformance/**/*.md",
    "tools/bench/sweep/*.md",
    "tools/wire_dump/*.md",
    "C*.md",
)
INDEXES = ("index.md", "README.md")
IMAGES = (".svg", ".png")

CODE = r"(?P<code>^ *(?P<fence>`{3,}).*?^ *(?P=fence)$|(?P<ticks>`+)[^`]+(?P=ticks))"
LINK = re.compile(rf"{CODE}|\]\((?![a-z]+:|#)(?P<path>[^)#\s]+)(?P<anchor>#[^)\s]*)?\)", re.S | re.M)
LISTED = re.compile(r"^(?:-|\d+\.) \[([^]]+)\]\(([^)#:]+\.md)\)", re.M)
HEADING = re.compile(r"^## (.+)$", re.M)


class Entry(NamedTuple):
    """A page's position in the table of contents."""

    parent: Path
    """The index page that lists the page."""
    title: str | None = None
    """The page's title in the sidebar, or None to use its own."""
    group: str | None = None
    """The caption above the page in the sidebar. Only the children of the home page can have one."""


class Site:
    """The manual's site, built from the repository at `root`. After `write`, `problems` lists the
    broken links.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.home = root / DOCS / "index.md"
        self.pages = sorted(page for pattern in PAGES for page in root.glob(pattern))
        self.problems: list[str] = []
        self._wanted = [*self.pages]
        """The paths to write. The list grows during `write` as link targets are discovered."""

    def place(self, path: Path) -> Path:
        """Return the path within the site for a repository file or directory. `casty/docs` becomes the site's
        root.
        """
        if path.suffix not in (".md", *IMAGES):
            return Path("source", f"{path.relative_to(self.root)}.md")
        docs = self.home.parent
        return path.relative_to(docs if path.is_relative_to(docs) else self.root)

    def contents(self) -> dict[Path, Entry]:
        """Map each page, in reading order, to its position in the table of contents."""
        found: dict[Path, Entry] = {}
        indexes = [page for page in self.pages if page.name in INDEXES and page != self.home]
        for index in (*sorted(indexes, key=lambda page: -len(page.parts)), self.home):
            for page, entry in self._listed(index):
                found.setdefault(page, entry)
        for page in self.pages:
            above = (folder / name for folder in page.parents for name in INDEXES)
            if page != self.home:
                nearest = next((index for index in above if index in indexes and index != page), self.home)
                found.setdefault(page, Entry(nearest))
        return found

    def _listed(self, index: Path) -> Iterator[tuple[Path, Entry]]:
        """Yield the pages that `index` lists. Only the home page can list a page outside its own folder."""
        text = index.read_text(encoding="utf-8")
        is_home = index == self.home
        for item in LISTED.finditer(text):
            label, link = item.groups()
            page = (index.parent / link).resolve()
            is_below = is_home or page.is_relative_to(index.parent)
            if is_below and page in self.pages and page != index:
                title = None if label.endswith(".md") else label.replace("`", "")
                headings = HEADING.findall(text, 0, item.start())
                yield page, Entry(index, title, headings[-1] if is_home and headings else None)

    def write(self, folder: Path) -> None:
        """Write the Sphinx sources to `folder`: every page, plus the images and source files that
        they link to.
        """
        contents = self.contents()
        for path in self._wanted:
            target = folder / self.place(path)
            target.parent.mkdir(parents=True, exist_ok=True)
            if path.suffix in IMAGES:
                shutil.copy(path, target)
                continue
            if path.is_file() and path.suffix != ".md":
                shutil.copy(path, target.with_suffix(""))  # for the download link
            text = self._page(path) if path.suffix == ".md" else "\n".join(self._source(path))
            text += "".join(self._toctrees(path, contents))
            if path not in self.pages:
                text = f"---\norphan: true\nnosearch: true\n---\n{text}"
            target.write_text(text, encoding="utf-8")

    def _toctrees(self, index: Path, contents: dict[Path, Entry]) -> Iterator[str]:
        """Yield a hidden `toctree` directive for each group of the pages that `index` lists."""
        groups: dict[str | None, list[str]] = {}
        for page, entry in contents.items():
            if entry.parent == index:
                target = f"/{self.place(page)}"
                line = f"{entry.title} <{target}>" if entry.title else target
                groups.setdefault(entry.group, []).append(line)
        for group, lines in groups.items():
            caption = [f":caption: {group}"] if group else []
            yield "\n".join(["\n\n```{toctree}", ":hidden:", *caption, "", *lines, "```\n"])

    def _link(self, page: Path, path: Path) -> str:
        if path not in self._wanted:
            self._wanted.append(path)
        return os.path.relpath(self.place(path), self.place(page).parent)

    def _page(self, page: Path) -> str:
        def moved(match: re.Match[str]) -> str:
            if match["code"]:
                return match[0]
            path = (page.parent / match["path"]).resolve()
            if not path.exists() or not path.is_relative_to(self.root):
                self.problems.append(f"{page.relative_to(self.root)}: {match['path']} does not exist")
                return match[0]
            return f"]({self._link(page, path)}{match['anchor'] or ''})"

        def described(match: re.Match[str]) -> str:
            return api.describe(match[1].split())

        text = LINK.sub(moved, page.read_text(encoding="utf-8"))
        text = re.sub(r"^```sequence.*", "```text", text, flags=re.M)  # the diagrams of the specification
        return api.BLOCK.sub(described, text)

    def _source(self, path: Path) -> Iterator[str]:
        """Yield a page that lists a directory's files, or that shows a source file with an anchor
        on each line.
        """
        yield f"# `{path.relative_to(self.root)}`\n"
        if path.is_dir():
            for file in sorted(path.glob("[!._]*")):
                yield f"- [`{file.name}`]({self._link(path, file)})"
            return
        yield f"{{download}}`Download this file <{path.name}>`\n"
        lexer = (find_lexer_class_for_filename(path.name) or TextLexer)(stripnl=False)
        formatter = HtmlFormatter(linenos="inline", linespans="L", cssclass="highlight source")
        html = highlight(path.read_text(encoding="utf-8", errors="replace"), lexer, formatter)
        yield f"``````````{{raw}} html\n{html}\n``````````\n"
