"""The example pages match the example source files."""

from __future__ import annotations

from tests.examples.pages import EXAMPLES, PAGES, files_of, with_files

LINKED = {"workflow.py": "workflow.md", "workflow_travel.py": "workflow.md"}
"""The files that a page links to instead of showing them, because readers use them without reading them."""


def test_each_file_is_on_one_page_in_full_or_linked() -> None:
    """If this fails, run `python -m tests.examples.pages`."""
    files = [path.name for path in EXAMPLES.iterdir() if path.suffix in (".py", ".html")]
    shown = [file for page in PAGES for file in files_of(page.stem)]
    assert sorted([*shown, *LINKED]) == sorted(files)
    for file, name in LINKED.items():
        assert f"]({file})" in (EXAMPLES / name).read_text(encoding="utf-8")
    for page in PAGES:
        assert page.read_text(encoding="utf-8") == with_files(page.read_text(encoding="utf-8"))
