"""Reads and writes the lines that revoke TLS keys in the certificate authority (CA) file. Pure.

A line `casty-revoked: HASH COMMENT` revokes the public key with that hash (see `x509.hash_key`). OpenSSL
ignores text outside PEM blocks, so other programs can still read the file. Unlike an X.509 revocation list, a
line names a key and not a certificate, so it also covers every renewal, whichever CA signs it.
"""

from __future__ import annotations

import re
from typing import Final

_KEYWORD: Final = "casty-revoked"
_LINE: Final = re.compile(rf"{_KEYWORD}:\s*([0-9a-f]{{64}})(?:\s.*)?", re.IGNORECASE)


def format_revocation(key_hash: str, comment: str) -> str:
    """Return the line of text that, added to the CA file, revokes the public key with the given hash."""
    return f"{_KEYWORD}: {key_hash} {comment}"


def read_revocations(data: bytes) -> dict[str, str]:
    """Map the hash of each key that a CA file revokes to its line.

    Raises:
        ValueError: A line is malformed. Skipping it would leave a stolen key valid without anyone noticing.
    """
    revocations: dict[str, str] = {}
    for number, text in enumerate(data.decode("utf-8-sig", "replace").splitlines(), 1):
        line = text.strip()
        if not line.lower().startswith(_KEYWORD):
            continue
        match = _LINE.fullmatch(line)
        if match is None:
            raise ValueError(
                f"line {number}: expected '{_KEYWORD}:' and a SHA-256 hash of 64 hexadecimal digits, "
                f"but found {line[:100]!r}"
            )
        revocations[match[1].lower()] = line
    return revocations
