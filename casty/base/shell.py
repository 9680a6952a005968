"""Quotes the arguments of suggested commands, so that they are safe to paste into this system's shells."""

import re
import shlex
import sys
from typing import Final

UNQUOTABLE: Final = '"<quote this value by hand>"'
"""Replaces an argument that cannot be quoted safely on Windows. It is neither a valid path nor a node id."""

_PLAIN_ON_WINDOWS: Final = re.compile(r"\w[\w./:-]*", re.ASCII)
# Between double quotes, cmd.exe expands % and !, and PowerShell expands $ and `. PowerShell also ends the
# string at a typographic quote. A program would take a final backslash as an escape for the closing quote.
_UNQUOTABLE_ON_WINDOWS: Final = re.compile(r'[%!$`"\u201c-\u201e]|\\$')


def shell_word(text: str) -> str:
    """Quote untrusted text as one argument of a command, using only printable characters."""
    return windows_word(text) if sys.platform == "win32" else posix_word(text)


def unquote_word(word: str) -> str:
    """Remove the quotes that `shell_word` puts around printable text on any system, if `word` has them."""
    if len(word) < 2 or word[0] != word[-1] or word[0] not in "'\"":
        return word
    return word[1:-1].replace("'\"'\"'", "'")


def posix_word(text: str) -> str:
    """Quote text as one word of a POSIX shell."""
    if text.isprintable():
        return shlex.quote(text)
    # An invisible character must not reach a terminal, but the command needs it. `$'…'` decodes escapes.
    return "$'" + "".join(map(_escape, text)) + "'"


def _escape(character: str) -> str:
    if character.isprintable() and character not in "\\'!":
        return character
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogatepass"))


def windows_word(text: str) -> str:
    """Quote text as one argument for both PowerShell and cmd.exe, or return the placeholder `UNQUOTABLE`.

    The placeholder is for text that has no quoting that is safe in both. A program cannot know which of the two
    will run the command, and what escapes a character in one may start another command in the other.
    """
    if _PLAIN_ON_WINDOWS.fullmatch(text):
        return text
    # Windows PowerShell drops an empty argument.
    if not text or not text.isprintable() or _UNQUOTABLE_ON_WINDOWS.search(text):
        return UNQUOTABLE
    return f'"{text}"'
