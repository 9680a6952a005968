"""Prepares the Markdown pages of the repository for Sphinx.

The pages have no directives, so that they read well without the site. This module adds what Sphinx needs:

- The table of contents. An item of a list in an index page that begins with a link makes that page a child. A
  page that no list names comes last under the nearest index page.
- A page for each source file and folder that a link leads to.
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
    """The pages of the repository at `root`. After `write`, `problems` has the links that lead nowhere."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.home = root / DOCS / "index.md"
        self.pages = sorted(page for pattern in PAGES for page in root.glob(pattern))
        self.problems: list[str] = []
        self._wanted = [*self.pages]
        """Grows while pages are written: all that a link leads to."""

    def place(self, path: Path) -> Path:
        """Where a file or folder of the repository is in the site. The manual is at its top."""
        if path.suffix not in (".md", *IMAGES):
            return Path("source", f"{path.relative_to(self.root)}.md")
        docs = self.home.parent
        return path.relative_to(docs if path.is_relative_to(docs) else self.root)

    def contents(self) -> dict[Path, tuple[Path, str | None]]:
        """The index page of each page, and its title there, in reading order."""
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
        """Writes all that Sphinx reads."""
        contents = self.contents()
        for path in self._wanted:
            target = folder / self.place(path)
            target.parent.mkdir(parents=True, exist_ok=True)
            if path.suffix in IMAGES:
                shutil.copy(path, target)
                continue
            if path.is_file() and path.suffix != ".md":
                shutil.copy(path, target.with_suffix(""))  # to download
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
        """The page of a folder lists its files. That of a file shows it, with an anchor for each line."""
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
