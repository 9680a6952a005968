"""Prepares the Markdown pages of the repository for Sphinx.

The pages have no directives, so that they read well without the site. This module adds what Sphinx needs:

- The table of contents. In an index page, each list item that starts with a link makes its target a child.
  Unlisted pages come last under the nearest index page.
- A page for each source file and folder that is linked to.
- autodoc directives, in place of each block of the language `api`.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import TextLexer, find_lexer_class_for_filename

from manual import api

DOCS = "casty/docs"
PAGES = (f"{DOCS}/**/*.md", "spec/**/*.md", "conformance/**/*.md", "tools/wire_dump/*.md", "C*.md")
INDEXES = ("index.md", "README.md")
IMAGES = (".svg", ".png")

CODE = r"(?P<code>^ *(?P<fence>`{3,}).*?^ *(?P=fence)$|(?P<ticks>`+)[^`]+(?P=ticks))"
LINK = re.compile(rf"{CODE}|\]\((?![a-z]+:|#)(?P<path>[^)#\s]+)(?P<anchor>#[^)\s]*)?\)", re.S | re.M)
LISTED = re.compile(r"^(?:-|\d+\.) \[([^]]+)\]\(([^)#:]+\.md)\)", re.M)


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

    def contents(self) -> dict[Path, tuple[Path, str | None]]:
        """Map each page, in reading order, to the index page that lists it and its title there."""
        found: dict[Path, tuple[Path, str | None]] = {}
        indexes = [page for page in self.pages if page.name in INDEXES and page != self.home]
        for index in (*sorted(indexes, key=lambda page: -len(page.parts)), self.home):
            for title, link in LISTED.findall(index.read_text(encoding="utf-8")):
                page = (index.parent / link).resolve()
                is_below = index == self.home or page.is_relative_to(index.parent)
                if is_below and page in self.pages and page != index:
                    found.setdefault(page, (index, None if title.endswith(".md") else title.replace("`", "")))
        for page in self.pages:
            above = (folder / name for folder in page.parents for name in INDEXES)
            if page != self.home:
                found.setdefault(
                    page, (next((i for i in above if i in indexes and i != page), self.home), None)
                )
        return found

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
            children = [
                f"{title} </{self.place(page)}>" if title else f"/{self.place(page)}"
                for page, (index, title) in contents.items()
                if index == path
            ]
            if children:
                text += "\n".join(["\n\n```{toctree}", ":hidden:", "", *children, "```\n"])
            if path not in self.pages:
                text = f"---\norphan: true\nnosearch: true\n---\n{text}"
            target.write_text(text, encoding="utf-8")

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
