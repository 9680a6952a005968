"""The example pages link to their source files, and the built manual includes those files."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from manual.pages import Site
from tests.examples.pages import EXAMPLES, PAGES, files_of


def test_each_file_is_linked_from_the_page_of_one_example() -> None:
    files = [path.name for path in EXAMPLES.iterdir() if path.suffix in (".py", ".html")]
    listed = [file for page in PAGES for file in files_of(page.stem)]
    assert sorted(listed) == sorted(files)
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        for file in files_of(page.stem):
            assert f"### {file}\n\n[`{file}`]({file})" in text, f"the section must start with a link to {file}"


def test_the_manual_includes_the_files_that_a_page_links_to(tmp_path: Path) -> None:
    root, sources = tmp_path.resolve() / "repository", tmp_path / "sources"
    shutil.copytree(EXAMPLES, root / "casty/docs/examples")
    (root / "casty/docs/index.md").touch()
    Site(root).write(sources)
    for page in PAGES:
        text = (sources / "examples" / page.name).read_text(encoding="utf-8")
        paths = re.findall(r"^```\{literalinclude\} /(.+)$", text, re.MULTILINE)
        included = [(sources / path).read_bytes() for path in paths]
        assert included == [(EXAMPLES / file).read_bytes() for file in files_of(page.stem)], page.name
