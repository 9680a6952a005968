"""The page "Effects on your process" lists every thread and every module that is exempt from ruff's bans."""

import re

from tests.support import DOCS

PAGE = (DOCS / "reference" / "process.md").read_text(encoding="utf-8")


def library_sources() -> dict[str, str]:
    """Return the source of each module by its path, except for the command line and the examples."""
    package = DOCS.parent
    paths = (path.relative_to(package) for path in package.rglob("*.py"))
    return {
        path.as_posix(): (package / path).read_text(encoding="utf-8")
        for path in paths
        if path.parts[0] not in ("cli", "docs")
    }


def test_the_page_names_every_module_that_uses_a_banned_interface() -> None:
    sources = library_sources()
    del sources["base/annotations.py"]  # Its exemptions concern annotations, not the process.
    banned = re.compile(r"TID251|\.add_signal_handler\(|\.run_in_executor\(")
    users = [path for path, source in sources.items() if banned.search(source)]
    assert users
    assert [path for path in users if f"`{path}`" not in PAGE] == []


def test_the_page_lists_exactly_the_threads_that_the_library_names() -> None:
    source = "\n".join(library_sources().values())
    started = re.findall(r'\b(?:Call)?[Tt]hread\((?!\))\s*.*"([\w -]+)"', source)
    listed = re.findall(r"^\| `(casty-[\w-]+)`", PAGE, re.MULTILINE)
    assert set(listed) == set(started)
