"""A parser for the HTML reports that the suite writes."""

from html.parser import HTMLParser


class Outline(HTMLParser):
    """The links, ids, classes and text of an HTML page. Parsing asserts proper nesting and unique ids."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.references: list[str] = []
        self.ids: list[str] = []
        self.classes: list[str] = []
        self.words: list[str] = []
        self._open: list[str] = []
        self.feed(page)
        self.close()
        assert self._open == []
        assert len(self.ids) == len(set(self.ids))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.references += [value or "" for name, value in attrs if name in ("href", "src")]
        self.ids += [value or "" for name, value in attrs if name == "id"]
        self.classes += (dict(attrs).get("class") or "").split()
        if tag not in ("meta", "input", "br"):
            self._open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self._open.pop() == tag, f"line {self.getpos()}"

    def handle_data(self, data: str) -> None:
        self.words.append(data)
