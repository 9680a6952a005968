"""Helpers that read the page of the examples, and the docstrings of their programs."""

import ast
import re
import shlex

from tests.support import DOCS

EXAMPLES = DOCS / "examples"
SECTIONS = {
    re.findall(r"\]\(([a-z]+)", section)[0]: section
    for section in (EXAMPLES / "index.md").read_text(encoding="utf-8").split("\n## ")[1:]
}
"""The section of each example, by the first word of its first file's name."""


def files_of(name: str) -> list[str]:
    """Return the names of the files that the section of the example `name` links to."""
    return re.findall(r"\]\((\w+\.(?:py|html))\)", SECTIONS[name])


def text_of(name: str) -> str:
    """Return the section of the example `name`, followed by the docstrings of its programs."""
    programs = [ast.parse((EXAMPLES / file).read_bytes()) for file in files_of(name) if file.endswith(".py")]
    return "\n".join([SECTIONS[name], *(ast.get_docstring(program) or "" for program in programs)])


def blocks_of(name: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", text_of(name), re.DOTALL)


def block_of(name: str, language: str) -> str:
    """Return the only code block in `language` in the text of the example `name`."""
    (block,) = blocks_of(name, language)
    return block


def commands_of(name: str) -> list[list[str]]:
    """Return the commands that start the example, changed to use ephemeral ports."""
    blocks = (re.sub(r"\b8[01]00\b", "0", block) for block in blocks_of(name, "sh"))
    return [shlex.split(block.replace("\\\n", "")) for block in blocks]
