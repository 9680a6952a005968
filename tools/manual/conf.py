"""The Sphinx configuration for the manual, whose sources `pages.py` prepares."""

import builtins
import os

from casty import __version__

project = "Casty"
release = __version__
extensions = [
    "manual.field_dashes",
    "manual.rule_links",
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.intersphinx",
    "sphinx.ext.napoleon",
    "sphinx.ext.viewcode",
    "sphinx_copybutton",
]
source_suffix = {".md": "markdown"}

nitpicky = True
# Signatures mention type variables, and backticks in docstrings also mark parameters and literals.
nitpick_ignore_regex = [("py:(class|obj|data)", "(?s).*")]
myst_heading_anchors = 6
smartquotes = False  # it would turn the hyphens of --option into a dash
highlight_language = "text"

default_role = "py:obj"
autodoc_member_order = "bysource"
napoleon_numpy_docstring = False
napoleon_use_ivar = True

# Links to Python's documentation are opt-in, so that the site also builds offline. The variable holds the URL
# or the path of an objects.inv file.
_python_inventory = os.environ.get("CASTY_PYTHON_INVENTORY")
if _python_inventory:
    intersphinx_mapping = {"python": ("https://docs.python.org/3", _python_inventory)}
else:
    nitpick_ignore = [("py:exc", name) for name in (*dir(builtins), "ssl.SSLError")]

add_module_names = False
maximum_signature_line_length = 80
toc_object_entries_show_parents = "hide"

# In a block with prompts, such as "$ " or "n1# ", only the commands are copied. Pygments does not recognize
# the second kind, so its markup cannot tell commands from output.
copybutton_prompt_text = r"\w*\$ |\w+# "
copybutton_prompt_is_regexp = True
copybutton_line_continuation_character = "\\"
copybutton_selector = "div.highlight:not(.source) pre"  # a source file has a download link instead

html_theme = "furo"
html_title = f"Casty {release}"
html_static_path = ["static"]
html_css_files = ["casty.css"]
html_theme_options: dict[str, object] = {"top_of_page_buttons": []}
html_copy_source = False
html_show_copyright = False
