"""Helpers that read the example pages."""

from __future__ import annotations

import re
import shlex

from tests.support import DOCS

EXAMPLES = DOCS / "examples"
PAGES = sorted(EXAMPLES.glob("*.md"))


def files_of(name: str) -> list[str]:
    """Return the names of the files that have a section on the page of the example `name`."""
    return re.findall(r"^### (\w+\.\w+)$", (EXAMPLES / f"{name}.md").read_text(encoding="utf-8"), re.MULTILINE)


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
