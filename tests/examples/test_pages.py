"""The page of the examples links to their source files."""

from tests.examples.pages import EXAMPLES, SECTIONS, files_of


def test_each_file_is_linked_from_the_section_of_one_example() -> None:
    files = [path.name for path in EXAMPLES.iterdir() if path.suffix in (".py", ".html")]
    assert sorted(file for name in SECTIONS for file in files_of(name)) == sorted(files)
