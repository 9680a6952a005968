"""The example pages match the example source files."""

from __future__ import annotations

from tests.examples.pages import EXAMPLES, PAGES, files_of, with_files


def test_each_file_is_on_one_page_in_full() -> None:
    """If this fails, run `python -m tests.examples.pages`."""
    files = [path.name for path in EXAMPLES.iterdir() if path.suffix in (".py", ".html")]
    assert sorted(file for page in PAGES for file in files_of(page.stem)) == sorted(files)
    for page in PAGES:
        assert page.read_text(encoding="utf-8") == with_files(page.read_text(encoding="utf-8"))
