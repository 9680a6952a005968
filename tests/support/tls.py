"""A certificate authority for tests, and helpers for nodes that use TLS."""

import datetime
import ssl
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from casty import TLS, DistributedActorSystem
from tests.cluster.harness import until
from tests.network.inside import address_book_of

NOW = datetime.datetime.now(datetime.UTC)
DAY = datetime.timedelta(days=1)


class Authority(NamedTuple):
    """A certificate authority that issues test certificates into a directory."""

    name: x509.Name
    key: ec.EllipticCurvePrivateKey
    directory: Path

    @property
    def file(self) -> Path:
        return self.directory / "ca.pem"

    def issue(
        self,
        *names: str,
        since: datetime.datetime = NOW - 30 * DAY,
        until: datetime.datetime = NOW + 30 * DAY,
        common: str = "",
        role: str = "member",
        only: tuple[str, ...] = (),
    ) -> TLS:
        """Issue a certificate and key for the DNS names, and return TLS settings that use them.

        The common name defaults to the first name. An empty `role` gives a certificate without a role.
        `only` lists the actor types and job classes of a limited certificate.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        units = [x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, f"casty-{role}")] if role else []
        units += [x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, f"casty-only:{each}") for each in only]
        subject = x509.Name([*_name(common or names[0]), *units])
        certificate = (
            _builder(subject, self.name, key, since, until)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(name) for name in names]), critical=False)
            .sign(self.key, hashes.SHA256())
        )
        stem = self.directory / f"{names[0]}-{certificate.serial_number}"
        stem.with_suffix(".crt").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
        stem.with_suffix(".key").write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.PKCS8,
                serialization.NoEncryption(),
            )
        )
        return TLS(stem.with_suffix(".crt"), stem.with_suffix(".key"), self.file)


def _name(common: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common)])


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    since: datetime.datetime,
    until: datetime.datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(since)
        .not_valid_after(until)
    )


def authority(
    directory: Path,
    name: str = "authority",
    until: datetime.datetime = NOW + 60 * DAY,
    *,
    issuer: Authority | None = None,
) -> Authority:
    """Create a certificate authority, and write its certificate to `directory / "ca.pem"`.

    It is self-signed, unless it has an `issuer`.
    """
    directory.mkdir(exist_ok=True)
    key = ec.generate_private_key(ec.SECP256R1())
    constraints = x509.BasicConstraints(ca=True, path_length=None)
    certificate = (
        _builder(_name(name), issuer.name if issuer else _name(name), key, NOW - 30 * DAY, until)
        .add_extension(constraints, critical=True)
        .sign(issuer.key if issuer else key, hashes.SHA256())
    )
    (directory / "ca.pem").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    return Authority(_name(name), key, directory)


async def wait_for_failed_dials(system: DistributedActorSystem, times: int = 1) -> None:
    """Wait until the node has failed to dial some address at least `times` times."""
    book = address_book_of(system)
    await until(lambda: any(tried.failures >= times for tried in book._attempts.values()))


def renew_by_rename(tls: TLS, renewed: TLS) -> None:
    """Renew a certificate by renaming new files over the old ones, key first, as certbot and Kubernetes do."""
    for old, new in ((tls.key, renewed.key), (tls.cert, renewed.cert)):
        Path(new).with_suffix(".copy").write_bytes(Path(new).read_bytes())
        Path(new).with_suffix(".copy").replace(old)


def unverified_context(tls: TLS) -> ssl.SSLContext:
    """Return a client context that presents this certificate and accepts any server certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.load_cert_chain(tls.cert, tls.key)
    return context
