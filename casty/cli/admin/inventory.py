"""The inventory of the certificates that `casty certificates` has issued, or has found in its directory.

Renewal needs a certificate's limits, and revocation needs its public key, but operators move DIR/NAME.pem to
the machine that uses it. So the inventory keeps a copy in DIR/authorities/issued, where it is backed up with
the CA. When a name gets a new key, the certificate for the previous one is kept as NAME.old-HASH.
"""

import contextlib
import re
from pathlib import Path
from typing import Final, NamedTuple

from casty.base import native
from casty.network.x509 import Caller, Certificate, read_pem

_CERTIFICATE_BLOCK: Final = re.compile(rb"-----BEGIN ([A-Z0-9 ]*CERTIFICATE)-----[^-]*-----END \1-----")


class Entry(NamedTuple):
    """A certificate in the inventory, with the identity that it proves and its chain in PEM format."""

    certificate: Certificate
    holder: Caller
    pem: bytes

    @classmethod
    def parse(cls, data: bytes) -> Entry:
        """Parse a PEM file, leaving out any private key. Raise ValueError if it has no valid certificate."""
        pem = b"".join(block[0] + b"\n" for block in _CERTIFICATE_BLOCK.finditer(data))
        chain = read_pem(pem)
        if not chain:
            raise ValueError("there is no certificate")
        return cls(chain[0], Caller.of(chain), pem)

    def replaced_name(self, name: str) -> str:
        """Return the name under which this certificate is kept once `name` has another key."""
        return f"{name}.old-{self.certificate.key_hash[:8]}"


class Inventory:
    """The known certificates of a directory, by name. Nothing is written until `save` is called."""

    def __init__(self, folder: Path) -> None:
        """Read the saved copies and the certificates in `folder`. Raise ValueError if a copy is damaged."""
        self.folder = folder
        self._copies = folder / "authorities" / "issued"
        self._saved = {path.stem: _read(path) for path in _certificate_files(self._copies)}
        self.entries = dict(self._saved)
        for path in _certificate_files(folder):
            # An unrelated file must not delay a revocation. `find` refuses it if the command names it.
            with contextlib.suppress(ValueError, OSError):
                self._merge(path.stem, _read(path))

    def find(self, name: str) -> Entry | None:
        """Return the newest certificate called `name`, or None if the name is unused.

        Raises:
            ValueError: NAME.pem is unreadable, or the name differs from a known one only in case. On macOS and
                Windows, two such names would share their files.
        """
        path = self.folder / f"{name}.pem"
        if path.exists():
            _read(path)
        if name in self.entries:
            return self.entries[name]
        for known in self.entries:
            if known.lower() == name.lower():
                raise ValueError(f"{name!r} differs from {known!r} only in case; use that name, or a new one")
        return None

    def add(self, name: str, entry: Entry) -> None:
        """Make `entry` the current certificate of `name`, and keep the previous one if its key differs."""
        previous = self.entries.get(name)
        if previous is not None and previous.certificate.key_hash != entry.certificate.key_hash:
            self.entries[previous.replaced_name(name)] = previous
        self.entries[name] = entry

    def save(self) -> None:
        """Write a copy of each new or changed certificate."""
        # In reverse order, NAME.old-HASH is saved before NAME is overwritten, so a failure loses no key.
        for name in sorted(self.entries, reverse=True):
            entry = self.entries[name]
            if entry != self._saved.get(name):
                self._copies.parent.mkdir(0o700, exist_ok=True)
                self._copies.mkdir(exist_ok=True)
                write_pem(self._copies / f"{name}.pem", entry.pem)
                self._saved[name] = entry

    def _merge(self, name: str, found: Entry) -> None:
        """Add a certificate from the directory. An old file that was put back never replaces a newer one."""
        known = self.entries.get(name)
        if known is None or found.certificate.begins > known.certificate.begins:
            self.add(name, found)
        elif found.certificate.key_hash != known.certificate.key_hash:
            self.entries.setdefault(found.replaced_name(name), found)


def _certificate_files(folder: Path) -> list[Path]:
    """List the PEM files in `folder`, except the CA file. Unlike `glob`, fail if it cannot be read."""
    try:
        paths = sorted(folder.iterdir())
    except FileNotFoundError:
        return []
    return [path for path in paths if path.suffix == ".pem" and path.stem != "ca"]


def _read(path: Path) -> Entry:
    try:
        return Entry.parse(path.read_bytes())
    except ValueError, IndexError:
        raise ValueError(
            f"{path} holds no readable certificate, so its key and limits are unknown and it is never "
            "overwritten; restore the file, or move it away"
        ) from None


def write_pem(path: Path, pem: bytes) -> None:
    """Replace a certificate file atomically, because a running node may be reading it."""
    if path.exists() and b"PRIVATE KEY" in path.read_bytes():
        raise ValueError(f"{path} holds a private key, which is never overwritten; move the file away")
    path.with_suffix(".new").write_bytes(pem)
    native.rename(path.with_suffix(".new"), path)
