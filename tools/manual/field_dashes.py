"""A Sphinx extension that puts a dash between a parameter, attribute or exception and its description.

Sphinx writes two hyphens there, and relies on `smartquotes` to turn them into a dash. The manual turns that
setting off.
"""

from docutils import nodes
from sphinx.application import Sphinx


def _replace_separators(app: Sphinx, document: nodes.document) -> None:
    for field in document.findall(nodes.field_body):
        for text in list(field.findall(nodes.Text)):
            # The separator is a node of its own. Replacing substrings would also change a docstring's text.
            if text == " -- ":
                text.parent.replace(text, nodes.Text(" \N{EN DASH} "))


def setup(app: Sphinx) -> None:
    """Register the extension. Sphinx calls this function."""
    app.connect("doctree-read", _replace_separators)
