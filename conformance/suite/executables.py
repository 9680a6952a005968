"""Explains why an executable file cannot be run.

The kernel reports a missing interpreter as "No such file or directory", as if the program itself were missing.
A carriage return at the end of a `#!` line has the same effect, because it becomes part of the name.
"""

import os
import re
import shlex
import shutil
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Final

_HEADER_BYTES: Final = 4096
_SHEBANG: Final = re.compile(r"#![ \t]*(?P<interpreter>[^ \t]*)[ \t]*(?P<argument>.*?)[ \t]*")
_SHELL_SHEBANG: Final = re.compile(rb"#!.*\b(ba|da|k|z)?sh\b")

_ELF_MAGIC: Final = b"\x7fELF\x02\x01"
"""The start of a 64-bit, little-endian ELF file."""
_ELF_HEADER: Final = struct.Struct("<32xQ14xHH")
"""The offset, entry size and entry count of the program header table."""
_ELF_SEGMENT: Final = struct.Struct("<I4xQ16xQ")
"""The type, offset and size of a segment."""
_PT_INTERP: Final = 3


def why_not_runnable(path: str) -> str | None:
    """Return why the executable file `path` cannot be run, with advice, or None if no reason is known."""
    header = _read_header(path)
    if header is None:
        return None
    if header.startswith(b"#!"):
        return _check_shebang(path, os.fsdecode(header.partition(b"\n")[0]))
    if b"\0" not in header:
        return f"{path!r} does not begin with a #! line; add one, or put its interpreter first"
    loader = _dynamic_loader(header)
    if loader is not None and not os.path.exists(loader):
        return f"{path!r} needs the dynamic loader {loader!r}, which is missing; build it for this system"
    return None


def check_shell_scripts(command: Sequence[str]) -> str | None:
    """Return advice if a word of `command` names a shell script with CRLF line endings, and None otherwise.

    A shell starts such a script, but takes each carriage return for a part of the line's last word.
    """
    for word in command:
        first_line = (_read_header(word) or b"").partition(b"\n")[0]
        is_shell_script = word.endswith(".sh") or _SHELL_SHEBANG.match(first_line)
        if is_shell_script and first_line.endswith(b"\r"):
            return _crlf_advice(word)
    return None


def _read_header(path: str) -> bytes | None:
    """Return the first bytes of a regular file, or None if `path` does not name a readable one."""
    if not os.path.isfile(path):
        return None
    try:
        with open(path, "rb") as file:
            return file.read(_HEADER_BYTES)
    except OSError:
        return None


def _check_shebang(path: str, line: str) -> str | None:
    shebang = _SHEBANG.fullmatch(line)
    assert shebang is not None, line
    interpreter = shebang["interpreter"]
    argument = shebang["argument"]
    is_found = os.path.isfile(interpreter)
    # With options, variables or several words, only `env` itself knows which program it will run.
    if is_found and Path(interpreter).name == "env" and re.fullmatch(r"[^-= \t][^= \t]*", argument):
        interpreter = argument
        is_found = shutil.which(interpreter) is not None
    if is_found:
        return None
    if interpreter.endswith("\r"):
        return _crlf_advice(path)
    return (
        f"{path!r} needs the interpreter {interpreter!r}, which is missing; install it, or change the #! line"
    )


def _crlf_advice(path: str) -> str:
    return f"{path!r} has Windows (CRLF) line endings; convert them to LF with `dos2unix {shlex.quote(path)}`"


def _dynamic_loader(header: bytes) -> str | None:
    """Return the path of the dynamic loader that the start of an ELF file names, or None if it names none."""
    if not header.startswith(_ELF_MAGIC):
        return None
    try:
        table, entry_size, entries = _ELF_HEADER.unpack_from(header)
        for index in range(entries):
            kind, offset, size = _ELF_SEGMENT.unpack_from(header, table + index * entry_size)
            if kind == _PT_INTERP and offset + size <= len(header):
                return os.fsdecode(header[offset : offset + size].partition(b"\0")[0])
    except struct.error, OverflowError:
        pass  # The table lies beyond the bytes that were read.
    return None
