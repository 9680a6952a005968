"""The settings of Sphinx. It reads the pages that `pages.py` has prepared."""

from __future__ import annotations

from casty import __version__
from manual.api import source_of

project = "Casty"
release = __version__
extensions = ["myst_parser", "sphinx.ext.linkcode"]
source_suffix = {".md": "markdown"}

nitpicky = True
nitpick_ignore_regex = [("py:class", ".*")]  # types in signatures: those of Python have no page here
myst_heading_anchors = 6
smartquotes = False  # it would make a dash of --option
highlight_language = "text"

add_module_names = False
maximum_signature_line_length = 80
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"Casty {release}"
html_static_path = ["static"]
html_css_files = ["casty.css"]
html_theme_options: dict[str, object] = {"top_of_page_buttons": []}
html_copy_source = False
html_show_copyright = False


def linkcode_resolve(_domain: str, info: dict[str, str]) -> str:
    """The link from a page in reference/api to the line that defines a name."""
    path, line = source_of(info["module"], info["fullname"])
    return f"../../source/{path}.html#L-{line}"
