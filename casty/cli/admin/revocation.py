"""`casty certificates revoke`: decide which keys to revoke, and what to tell the operator.

Revocation reads only certificates, so it needs no private key, and works for those of any CA.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from casty.cli.admin.inventory import Inventory
from casty.network.revocations import format_revocation, read_revocations
from casty.network.roles import MEMBER
from casty.network.x509 import Certificate, read_pem


def revocations_in(ca_file: Path) -> dict[str, str]:
    """Return the revocation lines in a CA file, by the hash of the revoked key. A missing file has none."""
    if not ca_file.exists():
        return {}
    try:
        return read_revocations(ca_file.read_bytes())
    except ValueError as error:
        raise ValueError(f"{ca_file}, {error}") from None


def with_revocations(lines: Iterable[str], pem: bytes) -> bytes:
    """Return the contents of a CA file: the revocation `lines`, followed by the certificates in `pem`.

    The lines come first, so that a node that reads a half-copied file never finds a CA without them.
    """
    return "".join(f"{line}\n" for line in lines).encode() + pem


def certificate_in(path: Path) -> Certificate | None:
    """Return the first certificate in a PEM file, or None if the file is missing or has no valid one."""
    try:
        return next(iter(read_pem(path.read_bytes())), None)
    except FileNotFoundError, ValueError:
        return None


def keys_to_revoke(inventory: Inventory, names: Iterable[str]) -> dict[str, str]:
    """Find the public keys to revoke for the certificates called `names` in the inventory.

    The result maps the hash of each key to the name of its certificate file. It includes older keys that have
    since been replaced.

    Raises:
        ValueError: The folder has no CA file, or no certificate for a name.
    """
    folder = inventory.folder
    keys: dict[str, str] = {}
    for name in names:
        if name.lower() == "ca" or not re.fullmatch(r"[\w.:-]+", name, re.ASCII):
            raise ValueError(f"cannot revoke {name!r}; expected the NAME of a certificate {folder}/NAME.pem")
        if inventory.find(name) is None:
            raise ValueError(f"cannot revoke {name!r}: there is no certificate in {folder / name}.pem")
        for known, entry in sorted(inventory.entries.items()):
            if known == name or known.startswith(f"{name}.old-"):
                keys[entry.certificate.key_hash] = known
    if keys and certificate_in(folder / "ca.pem") is None:
        raise ValueError(f"cannot revoke: there is no CA in {folder / 'ca.pem'}; copy the nodes' CA file there")
    return keys


def member_warning(inventory: Inventory, key_hashes: Collection[str]) -> str | None:
    """Return a warning if revoking `key_hashes` would disconnect a member, and otherwise None."""
    members = [
        name
        for name, entry in sorted(inventory.entries.items())
        if entry.certificate.key_hash in key_hashes and entry.holder.role is MEMBER
    ]
    if not members:
        return None
    return (
        f"This revokes the key of a member: {', '.join(members)}.\n"
        "Several members may share that key. All of them will be disconnected, and the cluster stops if they "
        "are half of its voters or more. Install a replacement with a new key on each of them first. Then "
        "restart the members and hosts one at a time, because their open connections still use this key."
    )


def add_revocations(ca_file: Path, keys: Mapping[str, str]) -> bytes:
    """Return new contents for the CA file that also revoke `keys`, without writing the file.

    `keys` maps each key's hash to its certificate's name. Keys that are already revoked get no second line.
    """
    revoked = revocations_in(ca_file)
    lines = [format_revocation(key_hash, name) for key_hash, name in keys.items() if key_hash not in revoked]
    return with_revocations(lines, ca_file.read_bytes())
