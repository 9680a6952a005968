"""String formatting that the console reports and the HTML pages share."""

from collections.abc import Sequence


def counted(count: int, noun: str) -> str:
    """Format a count with its noun, as in "1 case" or "2 cases"."""
    return f"{count} {noun}{'s' * (count != 1)}"


def abridged(ids: Sequence[str], most: int = 6) -> str:
    """List at most `most` ids and count the others, as in "E-01 E-02 and 3 more"."""
    listed = " ".join(ids[:most])
    if len(ids) > most:
        listed += f" and {len(ids) - most} more"
    return listed


def printable(text: str) -> str:
    """Escape control characters, so that a node's text cannot affect the terminal.

    Newlines are kept, and tabs become spaces.
    """
    return "".join(
        c if c.isprintable() or c == "\n" else c.encode("unicode_escape", "surrogatepass").decode()
        for c in text.expandtabs(4)
    )


def shortened(text: str, most: int) -> str:
    """Truncate text to at most `most` characters, ending it with an ellipsis if it was cut."""
    return text if len(text) <= most else text[: most - 1] + "…"
