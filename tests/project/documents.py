"""The text of the README and the manual's pages, and the code blocks in them."""

import re
import sys
from types import ModuleType
from typing import Any

from tests.support import DOCS, ROOT

README = (ROOT / "README.md").read_text(encoding="utf-8")
PAGES = sorted([*DOCS.glob("guides/*.md"), *DOCS.glob("operations/*.md")])
TESTED_SEPARATELY = ("workflows.md",)  # tests/workflow/test_guide.py checks its blocks.
RECIPES, WORKFLOW_RECIPES = (DOCS / "examples/recipes.md").read_text(encoding="utf-8").split("\n## Workflows\n")

GUIDE = "".join(page.read_text(encoding="utf-8") for page in PAGES if page.name not in TESTED_SEPARATELY)
GUIDE += RECIPES
"""`test_pages.py` checks that each code block in this text has a test."""

BLOCK = re.compile(r"(?:<!-- test: (\w+) -->\n)?```python\n(.*?)```(?:\n\n```text\n(.*?)```)?", re.DOTALL)


def blocks(page: str) -> dict[str, tuple[str, str]]:
    """Return a page's Python blocks by marker name, each with the output that the page shows for it."""
    return {name: (code, output) for name, code, output in BLOCK.findall(page)}


def namespace(code: str, **more: object) -> dict[str, Any]:
    """Run a code block and return its globals. `more` supplies fakes and the reader's own names."""
    module = sys.modules["casty_docs"] = ModuleType("casty_docs")  # Message types are looked up here.
    names: dict[str, Any] = vars(module)
    names |= more
    program = code.replace("asyncio.run(main())", "")
    exec(compile(program, "<docs>", "exec", dont_inherit=True), names)
    names |= more  # The fakes also override what the block imports.
    return names
