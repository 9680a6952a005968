"""Helpers that read the example pages. `python -m tests.examples.pages` copies the source files into them."""

from __future__ import annotations

import re
import shlex

from tests.support import DOCS

EXAMPLES = DOCS / "examples"
PAGES = sorted(EXAMPLES.glob("*.md"))
FILE = re.compile(r"^(### (\w+\.\w+)\n\n```\w+\n).*?^```$", re.DOTALL | re.MULTILINE)
"""Matches a heading that names a file, and the code block below it."""


def with_files(page: str) -> str:
    return FILE.sub(lambda found: f"{found[1]}{(EXAMPLES / found[2]).read_text(encoding='utf-8')}```", page)


def files_of(name: str) -> list[str]:
    return [file for _, file in FILE.findall((EXAMPLES / f"{name}.md").read_text(encoding="utf-8"))]


def blocks_of(name: str, language: str) -> list[str]:
    return re.findall(
        rf"```{language}\n(.*?)```", (EXAMPLES / f"{name}.md").read_text(encoding="utf-8"), re.DOTALL
    )


def block_of(name: str, language: str) -> str:
    """Return the only code block in `language` on the page of the example `name`."""
    (block,) = blocks_of(name, language)
    return block


def commands_of(name: str) -> list[list[str]]:
    """Return the commands that start the example, changed to use ephemeral ports."""
    blocks = (re.sub(r"\b8[01]00\b", "0", block) for block in blocks_of(name, "sh"))
    return [shlex.split(block.replace("\\\n", "")) for block in blocks]


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(with_files(path.read_text(encoding="utf-8")), encoding="utf-8", newline="\n")
