"""Reads and writes the lines that revoke TLS keys in the certificate authority (CA) file. Pure.

A line `casty-revoked: HASH COMMENT` revokes the public key with that hash (see `x509.hash_key`). OpenSSL
ignores text outside PEM blocks, so other programs can still read the file. Unlike an X.509 revocation list, a
line names a key and not a certificate, so it also covers every renewal, whichever CA signs it.
"""

import re
from typing import Final

_KEYWORD: Final = "casty-revoked"
_LINE: Final = re.compile(rf"{_KEYWORD}:\s*([0-9a-f]{{64}})(?:\s.*)?", re.IGNORECASE)
_MENTION: Final = re.compile(r"casty[-_ ]?revoked", re.IGNORECASE)


def format_revocation(key_hash: str, comment: str) -> str:
    """Return the line of text that, added to the CA file, revokes the public key with the given hash."""
    return f"{_KEYWORD}: {key_hash} {comment}"


def read_revocations(data: bytes) -> dict[str, str]:
    """Map the hash of each key that a CA file revokes to its line.

    Raises:
        ValueError: A line is malformed. Skipping it would leave a stolen key valid without anyone noticing.
    """
    if b"\0" in data:
        number = data.count(b"\n", 0, data.index(b"\0")) + 1
        raise ValueError(
            f"line {number} is UTF-16 or binary, so a revocation in it cannot be read; save the file as UTF-8 "
            "(`>>` in Windows PowerShell writes UTF-16)"
        )
    revocations: dict[str, str] = {}
    for number, text in enumerate(data.decode("utf-8-sig", "replace").splitlines(), 1):
        line = text.strip()
        if line.startswith("#") or not _MENTION.search(line):
            continue
        match = _LINE.fullmatch(line)
        if match is None:
            raise ValueError(
                f"line {number}: expected '{_KEYWORD}:' and a SHA-256 hash of 64 hexadecimal digits, "
                f"but found {line[:100]!r}"
            )
        if _LINE.search(line, match.end(1)):
            raise ValueError(f"line {number} has several revocations; put each on a line of its own")
        revocations[match[1].lower()] = line
    return revocations
