"""What Casty reads of a certificate: names, role and expiry. OpenSSL has checked its form before. Pure.

`ssl` decodes only the certificate of a peer. A node also needs its own, and those of the authorities.
"""

from __future__ import annotations

import base64
import re
from datetime import datetime
from typing import Final, NamedTuple

from casty.network.roles import CLIENT, Role

_PEM: Final = re.compile(rb"^-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----(.*?)-----END", re.DOTALL | re.M)
_COMMON_NAME, _UNIT = b"\x55\x04\x03", b"\x55\x04\x0b"
_VERSION, _UTC_TIME, _BMP_STRING = 0xA0, 0x17, 0x1E


class Certificate(NamedTuple):
    """`issuer` and `subject` are encoded names."""

    signed: bytes
    """All that its issuer has signed. It identifies the certificate."""
    issuer: bytes
    subject: bytes
    begins: float
    expires: float
    """Both in seconds since 1970."""

    def values(self, kind: bytes) -> list[str]:
        """The attributes of one kind in the subject."""
        pairs = (_items(pair) for _, group in _items(self.subject) for _, pair in _items(group))
        return [
            text.decode("utf-16-be" if tag == _BMP_STRING else "utf-8", "replace")
            for (_, found), (tag, text) in pairs
            if found == kind
        ]

    @property
    def name(self) -> str:
        """The common name; empty if it has none."""
        return next(iter(self.values(_COMMON_NAME)), "")


class Caller(NamedTuple):
    """A peer, as its certificate describes it (spec HELLO-14)."""

    name: str
    role: Role
    has_role: bool
    """False if the certificate names none. It is then that of a client."""
    expires: float
    """When the first certificate of its chain expires, in seconds since 1970."""
    authority: bytes
    """`Certificate.signed` of the trusted end of the chain."""

    @classmethod
    def of(cls, chain: list[Certificate]) -> Caller:
        """The chain begins with the peer's own certificate. Of several roles, the highest counts."""
        roles = [role for role in Role if role.unit in chain[0].values(_UNIT)]
        expires = min(each.expires for each in chain)
        return cls(chain[0].name, max(roles, default=CLIENT), bool(roles), expires, chain[-1].signed)

    def missing_role(self, role: Role) -> str:
        """The end of a sentence about something that needs a higher role."""
        has = f"the role {self.role}" if self.has_role else "no role"
        how = f"make one with `casty certificates DIR --{role} NAME`, or with OU={role.unit}"
        return f"needs the role {role}, and the certificate {self.name!r} has {has}: {how}"


def read_pem(data: bytes) -> list[Certificate]:
    """All certificates in a file. Raises ValueError for a malformed one."""
    return [read_der(base64.b64decode(text)) for text in _PEM.findall(data)]


def read_der(data: bytes) -> Certificate:
    """Reads a certificate (RFC 5280, 4.1). Raises ValueError for a malformed one."""
    (_, whole), *_ = _items(data)
    (_, signed), *_ = _items(whole)
    _, _, (_, issuer), (_, validity), (_, subject), *_ = (
        each for each in _items(signed) if each[0] != _VERSION
    )
    begins, expires = (_seconds(*each) for each in _items(validity))
    return Certificate(signed, issuer, subject, begins, expires)


def _seconds(tag: int, time: bytes) -> float:
    century = "" if tag != _UTC_TIME else "20" if time < b"50" else "19"
    return datetime.strptime(century + time.decode(), "%Y%m%d%H%M%S%z").timestamp()


def _items(data: bytes) -> list[tuple[int, bytes]]:
    """The tags and contents of the DER values that follow each other."""
    items: list[tuple[int, bytes]] = []
    while data:
        tag, size = data[:2]
        start = 2 + max(0, size - 0x80)
        end = start + (size if size < 0x80 else int.from_bytes(data[2:start]))
        items.append((tag, data[start:end]))
        data = data[end:]
    return items
