"""`casty certificates`: create a certificate authority (CA) and issue and revoke certificates.

DIR/ca.pem lists the trusted CAs and the revoked keys, and each identity gets DIR/NAME.pem and DIR/NAME.key.
CA keys live in DIR/authorities, so copying the files in DIR does not leak them. The newest CA signs new
certificates. `inventory` remembers them after their files have been moved.
"""

import argparse
import os
from collections.abc import Collection, Iterable, Iterator
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from casty.base.addresses import has_key, is_reserved
from casty.base.node_ids import NODE_ID_FORM, is_node_id
from casty.base.shell import shell_word
from casty.cli.admin import revocation
from casty.cli.admin.inventory import Entry, Inventory, write_pem
from casty.cli.admin.members import is_confirmed
from casty.cli.exit_status import EXIT_DISK, EXIT_REFUSED, EXIT_USAGE
from casty.cli.output import say, warn
from casty.errors import ChangeRefusedError
from casty.network.roles import WORKER, Role
from casty.network.scopes import JOB_PREFIX, Scope
from casty.network.x509 import hash_key

AUTHORITY_DAYS: Final = 3650

BACKDATE: Final = timedelta(hours=1)
"""How far certificates are backdated to tolerate clock skew."""

type Key = ec.EllipticCurvePrivateKey
type Period = tuple[datetime, datetime]


class Authority(NamedTuple):
    """A certificate authority whose certificates pass strict verification, which is Python's default."""

    certificate: x509.Certificate
    key: Key

    @classmethod
    def new(cls, name: str, key: Key, period: Period) -> Authority:
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        builder = _builder(subject, key, period, is_authority=True).issuer_name(subject)
        return cls(builder.sign(key, hashes.SHA256()), key)

    def issue(
        self,
        name: str,
        role: Role,
        key: Key,
        period: Period,
        hosts: Iterable[str] = (),
        *,
        scope: Scope | None = None,
    ) -> bytes:
        """Issue a PEM certificate that is valid for both client and server authentication."""
        units = [role.unit, *(scope.units if scope else ())]
        fields = [*((NameOID.ORGANIZATIONAL_UNIT_NAME, unit) for unit in units), (NameOID.COMMON_NAME, name)]
        subject = x509.Name([x509.NameAttribute(*field) for field in fields])
        builder = _builder(subject, key, period, is_authority=False).issuer_name(self.certificate.subject)
        for extension in (
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
            x509.SubjectAlternativeName([x509.DNSName(name), *map(_host, hosts)]),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()),
        ):
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(self.key, hashes.SHA256()).public_bytes(Encoding.PEM)


def _builder(subject: x509.Name, key: Key, period: Period, *, is_authority: bool) -> x509.CertificateBuilder:
    others = ("content_commitment", "key_encipherment", "data_encipherment", "key_agreement")
    unused = dict.fromkeys((*others, "encipher_only", "decipher_only"), False)
    usage = x509.KeyUsage(not is_authority, key_cert_sign=is_authority, crl_sign=is_authority, **unused)
    return (
        x509.CertificateBuilder(None, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(period[0])
        .not_valid_after(period[1])
        .add_extension(x509.BasicConstraints(is_authority, 0 if is_authority else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _host(text: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(text))
    except ValueError:
        return x509.DNSName(text)


def run_certificates(arguments: argparse.Namespace) -> int:
    """Run `casty certificates` and return its exit status."""
    actions = {
        "issue": _issue,
        "revoke": _revoke,
        "new-authority": _new_authority,
        "drop-old-authorities": _drop_old_authorities,
    }
    try:
        for line in actions[arguments.action](Path(arguments.directory), arguments):
            say(line)
    except ChangeRefusedError as error:
        warn(f"casty certificates: {error}")
        return EXIT_REFUSED
    except (ValueError, OSError) as error:
        warn(f"casty certificates: {error}")
        return EXIT_USAGE if isinstance(error, ValueError) else EXIT_DISK
    return 0


def _issue(folder: Path, arguments: argparse.Namespace) -> Iterator[str]:
    """Issue or renew certificates, first creating a CA if the folder has never had one."""
    wanted = [(name, role) for role in Role for name in getattr(arguments, str(role))]
    names = ["ca", "authorities", *(name.lower() for name, _ in wanted)]
    if len(set(names)) < len(names) or not all(map(is_node_id, names)):
        raise ValueError(f"names must be unique and not 'ca' or 'authorities'; a name is {NODE_ID_FORM}")
    if not 1 <= arguments.days <= AUTHORITY_DAYS:
        raise ValueError(f"--days is {arguments.days}; expected 1 to {AUTHORITY_DAYS}")
    requested = _requested_scope(arguments)
    now = datetime.now(UTC)
    inventory = Inventory(folder)
    revoked = revocation.revocations_in(folder / "ca.pem").keys()
    scopes = {name: _scope_for(inventory, name, role, requested, revoked) for name, role in wanted}
    for name, _ in wanted:
        _check_not_revoked(folder / f"{name}.key", revoked)
    if not _newest_number(folder) and not (folder / "ca.pem").exists():
        yield from _new_authority(folder, arguments)
    authority = _newest_authority(folder)
    end = min(now + timedelta(arguments.days), authority.certificate.not_valid_after_utc)
    if wanted and end <= now:
        raise ValueError(
            f"the certificate authority has expired; create a new one: {_command('new-authority', folder)}"
        )
    inventory.save()
    for name, role in wanted:
        key = _key(folder / f"{name}.key")
        yield from _keep_replaced(inventory, name, key, revoked, now)
        hosts = [host.replace("{name}", name) for host in arguments.host]
        scope = scopes[name]
        certificate = authority.issue(name, role, key, (now - BACKDATE, end), hosts, scope=scope)
        inventory.add(name, Entry.parse(certificate))
        inventory.save()
        write_pem(folder / f"{name}.pem", certificate)
        limits = "" if scope is None else f", limited to {scope}"
        yield f"{folder / name}.pem, {name}.key: {role}{limits}, until {end:%Y-%m-%d}"


def _new_authority(folder: Path, _arguments: argparse.Namespace) -> Iterator[str]:
    """Create a CA that signs from now on, and add it to the CA file."""
    inventory = Inventory(folder)
    own = folder / "authorities"
    trusted = folder / "ca.pem"
    revocation.revocations_in(trusted)  # refuse a damaged file before anything is written
    number = _newest_number(folder) + 1
    own.mkdir(0o700, parents=True, exist_ok=True)
    name = f"Casty authority {os.urandom(4).hex()}"
    now = datetime.now(UTC)
    period = (now - BACKDATE, now + timedelta(AUTHORITY_DAYS))
    pem = Authority.new(name, _key(own / f"{number}.key"), period).certificate.public_bytes(Encoding.PEM)
    existing = b""
    if trusted.exists():
        existing = trusted.read_bytes() + b"\n"
    write_pem(trusted, existing + pem)
    write_pem(own / f"{number}.pem", pem)
    inventory.save()
    yield f"{trusted}: trusts a new authority. Keep {own} secret; no node needs it"


def _drop_old_authorities(folder: Path, _arguments: argparse.Namespace) -> Iterator[str]:
    """Remove all CAs but the newest from the CA file, and keep its revocations."""
    trusted = folder / "ca.pem"
    pem = _newest_authority(folder).certificate.public_bytes(Encoding.PEM)
    revocations = revocation.revocations_in(trusted)
    Inventory(folder).save()
    write_pem(trusted, revocation.with_revocations(revocations.values(), pem))
    yield f"{trusted}: trusts only the newest authority"


def _newest_number(folder: Path) -> int:
    """Return the number in the file names of the folder's newest CA, or 0 if it has none."""
    return max((int(path.stem) for path in folder.glob("authorities/[0-9]*.pem")), default=0)


def _newest_authority(folder: Path) -> Authority:
    """Load the CA that signs new certificates. Raise ValueError if the folder has none."""
    own = folder / "authorities"
    number = _newest_number(folder)
    if not number:
        raise ValueError(
            f"{own} has no certificate authority; check the path, restore the authority's files, or create a "
            f"new authority: {_command('new-authority', folder)}"
        )
    certificate = x509.load_pem_x509_certificate((own / f"{number}.pem").read_bytes())
    return Authority(certificate, _read_key(own / f"{number}.key"))


def _command(action: str, folder: Path, *names: str) -> str:
    """Format a `casty certificates` command for a message that recommends it."""
    arguments = " ".join(map(shell_word, (str(folder), *names)))
    return f"casty certificates {action} {arguments}"


def _revoke(folder: Path, arguments: argparse.Namespace) -> Iterator[str]:
    """Add keys to the CA file's revocations. Raise ChangeRefusedError if the operator declines."""
    inventory = Inventory(folder)
    keys = revocation.keys_to_revoke(inventory, arguments.name)
    trusted = folder / "ca.pem"
    new = keys.keys() - revocation.revocations_in(trusted).keys()
    if warning := revocation.member_warning(inventory, new):
        yield warning
        if not arguments.yes and not is_confirmed():
            raise ChangeRefusedError("not confirmed; nothing was changed. Pass --yes to skip the prompt")
    write_pem(trusted, revocation.add_revocations(trusted, keys))
    inventory.save()
    for key_hash, name in keys.items():
        yield f"{trusted}: {'revokes' if key_hash in new else 'already revokes'} the key of {name}"
    yield f"Distribute {trusted} to all nodes and clients"


def _check_not_revoked(path: Path, revoked: Collection[str]) -> None:
    """Raise ValueError if the file holds a revoked key, for which a new certificate would be useless."""
    if revoked and path.exists() and _hash_of(_read_key(path)) in revoked:
        raise ValueError(
            f"cannot issue a certificate for a revoked key; omit {path.stem}, or delete {path} to get a new key"
        )


def _keep_replaced(
    inventory: Inventory, name: str, key: Key, revoked: Collection[str], now: datetime
) -> Iterator[str]:
    """Copy a valid certificate whose key is about to be replaced, and say how to revoke it."""
    previous = inventory.find(name)
    if previous is None:
        return
    old = previous.certificate
    if old.key_hash == _hash_of(key) or old.key_hash in revoked or old.expires < now.timestamp():
        return
    copy = inventory.folder / f"{previous.replaced_name(name)}.pem"
    write_pem(copy, previous.pem)
    yield (
        f"{copy}: the previous key stays valid. Install the new one, restart its holders one at a time, and "
        f"then run: {_command('revoke', inventory.folder, copy.stem)}"
    )


def _hash_of(key: Key) -> str:
    return hash_key(key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))


def _requested_scope(arguments: argparse.Namespace) -> Scope | None:
    """Return the scope that `--only` asks for, if any. Raise ValueError if it is invalid."""
    entries: list[str] = arguments.only
    if not entries:
        return None
    if arguments.member or arguments.administrator or not (arguments.client or arguments.worker):
        raise ValueError(
            "--only needs --client or --worker, and cannot limit members or administrators; issue their "
            "certificates with a separate command"
        )
    for entry in entries:
        name = entry.removeprefix(JOB_PREFIX)
        is_actor_address = name == entry and has_key(name)
        if not name or not name.isprintable() or is_reserved(name) or is_actor_address:
            raise ValueError(
                f"--only has {entry!r}; expected one of your actor types without a key, such as order, or a "
                "job class, such as job:Mail"
            )
    return Scope(frozenset(entries))


def _scope_for(
    inventory: Inventory, name: str, role: Role, requested: Scope | None, revoked: Collection[str]
) -> Scope | None:
    """Return the scope of the certificate that is about to be issued to `name`.

    A renewal keeps the scope of the existing certificate, unless `requested` widens it. Raises ValueError if
    the new certificate would allow less than an existing one that is not revoked, or would lose its limits.
    """
    previous = inventory.find(name)
    if previous is None:
        return requested
    holder = previous.holder
    existing = holder.scope
    if existing is not None and role > WORKER:
        raise ValueError(f"{name!r} is limited to {existing}, but the role {role} cannot be; use a new name")
    if requested is None:
        return existing
    is_narrower = existing is None or not existing.entries <= requested.entries
    if is_narrower and holder.key_hashes.isdisjoint(revoked):
        allowed = "has no limits" if existing is None else f"allows {existing}"
        raise ValueError(
            f"{name!r} {allowed}, and would stay valid beside a certificate that is limited to {requested}; "
            "issue the limited certificate under a new name, deploy it, and then run: "
            f"{_command('revoke', inventory.folder, name)}"
        )
    return requested


def _key(path: Path) -> Key:
    """Load a private key, first generating it with owner-only permissions if the file is missing."""
    if not path.exists():
        key = ec.generate_private_key(ec.SECP256R1())
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return _read_key(path)


def _read_key(path: Path) -> Key:
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), None)
    except TypeError, ValueError:
        key = None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError(f"{path}: expected an elliptic-curve key without a password; move the file away")
    return key
