"""TLS with another CA: intermediates, revocation lists, renewals that must be refused, and expiry dates."""

import ssl
from dataclasses import replace
from os import PathLike
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from casty import TLS
from casty.network.revocations import format_revocation
from casty.network.tls import Certificates
from casty.network.x509 import read_pem
from tests.cluster.harness import client, meshed
from tests.support.peers import peer_of
from tests.support.tls import DAY, NOW, Authority, authority, renew_by_rename, unverified_context

HASH = "a" * 64


def append(path: str | PathLike[str], data: bytes) -> None:
    Path(path).write_bytes(Path(path).read_bytes() + data)


def revoke(tls: TLS, certificate: str | PathLike[str]) -> None:
    key_hash = read_pem(Path(certificate).read_bytes())[0].key_hash
    append(tls.ca, f"{format_revocation(key_hash, 'stolen')}\n".encode())


def with_chain(tls: TLS, intermediate: Authority, root: Authority) -> TLS:
    """Append the intermediate CA to the certificate, and trust only the root."""
    append(tls.cert, intermediate.file.read_bytes())
    return replace(tls, ca=root.file)


def revocation_list(ca: Authority) -> bytes:
    builder = x509.CertificateRevocationListBuilder(ca.name, NOW - DAY, NOW + DAY)
    return builder.sign(ca.key, SHA256()).public_bytes(Encoding.PEM)


def load(tls: TLS, *, is_node: bool = True) -> Certificates:
    return Certificates(
        tls, lambda text, is_problem: None, is_node=is_node, node_id=lambda: "web:1" if is_node else None
    )


@pytest.mark.real_time
async def test_trusting_an_intermediate_ca_does_not_admit_its_siblings(ca: Authority, tmp_path: Path) -> None:
    ours, theirs = (authority(tmp_path / name, name, issuer=ca) for name in ("shop", "intranet"))
    async with client(node_id="a", tls=ours.issue("a")) as a:
        with pytest.raises((ssl.SSLError, ConnectionError, AssertionError)):
            async with peer_of(a, tls=unverified_context(with_chain(theirs.issue("x"), theirs, ca))):
                raise RuntimeError("it was let in")
        async with client(a, node_id="b", tls=ours.issue("b")) as b:
            await meshed(a, b)


@pytest.mark.real_time
async def test_revoking_the_root_of_a_bundle_refuses_the_certificates_below_it(
    ca: Authority, tmp_path: Path
) -> None:
    """HELLO-16."""
    middle = authority(tmp_path / "middle", "middle", issuer=ca)
    append(middle.file, ca.file.read_bytes())
    mine = middle.issue("a")
    revoke(mine, ca.file)
    async with (
        client(tls=mine) as a,
        peer_of(a, greet=False, tls=unverified_context(middle.issue("b"))) as peer,
    ):
        peer.send(peer.hello())
        assert await peer.refused() == "CERTIFICATE_MISMATCH"


@pytest.mark.parametrize("days", [3, -1])
def test_the_expiry_of_a_root_behind_an_intermediate_is_reported(days: int, tmp_path: Path) -> None:
    root = authority(tmp_path, until=NOW + days * DAY)
    middle = authority(tmp_path / "middle", "middle", NOW + 1000 * DAY, issuer=root)
    append(middle.file, root.file.read_bytes())
    certificates = load(middle.issue("a"))
    assert certificates.expires["authority"] == int((NOW + days * DAY).timestamp())
    assert "whose authority" in str(certificates.warning)


def test_a_newer_ca_with_the_same_name_does_not_hide_an_expiry(tmp_path: Path) -> None:
    old = authority(tmp_path / "old", until=NOW + 3 * DAY)
    append(old.file, authority(tmp_path / "new", until=NOW + 900 * DAY).file.read_bytes())
    mine = old.issue("a")
    assert load(mine).expires["authority"] == int((NOW + 3 * DAY).timestamp())


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (f"casty-revoked: {HASH}\r\n".encode("utf-16-le"), "UTF-16"),
        (f"casty-revoked: {HASH}\n".encode("utf-8-sig"), "expected 'casty-revoked:'"),
        (f'"casty-revoked: {HASH}"\n'.encode(), "expected 'casty-revoked:'"),
        (f"casty_revoked: {HASH}\n".encode(), "expected 'casty-revoked:'"),
        (f"casty-revoked: {HASH} webcasty-revoked: {'b' * 64}\n".encode(), "several revocations"),
    ],
    ids=["utf-16", "byte order mark", "quoted", "misspelled", "joined"],
)
def test_an_unreadable_revocation_makes_the_ca_file_unusable(text: bytes, error: str, ca: Authority) -> None:
    append(ca.file, f"# casty-revoked: {HASH}\n".encode())
    assert load(ca.issue("a")).revoked == set()
    append(ca.file, text)
    with pytest.raises(ssl.SSLError, match=error):
        load(ca.issue("a"))


def test_a_crl_makes_the_ca_file_unusable_but_does_not_delay_other_revocations(ca: Authority) -> None:
    running = load(ca.issue("a"))
    append(ca.file, revocation_list(ca) + f"casty-revoked: {HASH}\n".encode())
    running.check()
    assert "revocation list (CRL)" in str(running.failure)
    assert running.revoked == {HASH}
    with pytest.raises(ssl.SSLError, match=r"revocation list \(CRL\)"):
        load(ca.issue("a"))


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("no intermediate", "unable to get local issuer certificate"),
        ("expired", "it has expired"),
        ("early", "not valid yet"),
        ("revoked", "it has been revoked"),
        ("no role", "the role client instead of member"),
    ],
)
def test_a_renewal_that_would_not_work_is_refused_until_it_is_corrected(
    fault: str, reason: str, ca: Authority, tmp_path: Path
) -> None:
    middle = authority(tmp_path / "middle", "middle", issuer=ca)
    mine = with_chain(middle.issue("a"), middle, ca)
    certificates = load(mine)
    working = certificates.for_accepting()
    options = {"expired": {"until": NOW - DAY}, "early": {"since": NOW + DAY}, "no role": {"role": ""}}
    faulty = middle.issue("a", **options.get(fault, {}))
    if fault != "no intermediate":
        faulty = with_chain(faulty, middle, ca)
    if fault == "revoked":
        revoke(mine, faulty.cert)
    renew_by_rename(mine, faulty)
    assert certificates.for_accepting() is working
    assert reason in str(certificates.failure)

    renew_by_rename(mine, with_chain(middle.issue("a"), middle, ca))
    assert certificates.for_accepting() is not working
    assert certificates.failure is None


def test_a_ca_file_that_rejects_the_own_certificate_is_not_adopted(ca: Authority, tmp_path: Path) -> None:
    certificates = load(ca.issue("a"))
    ca.file.write_bytes(authority(tmp_path / "other", "other").file.read_bytes())
    certificates.check()
    assert "unable to get local issuer certificate" in str(certificates.failure)


@pytest.mark.parametrize("is_node", [True, False])
def test_only_a_client_may_be_renewed_under_another_name(is_node: bool, ca: Authority) -> None:
    """HELLO-9: A node's peers would refuse its id."""
    mine = ca.issue("web", role="client")
    certificates = load(mine, is_node=is_node)
    renew_by_rename(mine, ca.issue("shop", role="client"))
    certificates.check()
    assert certificates.name == ("web" if is_node else "shop")


def test_a_client_of_a_separate_ca_adopts_a_renewal_unless_it_has_expired(
    ca: Authority, tmp_path: Path
) -> None:
    clients = authority(tmp_path / "clients", "clients")
    mine = replace(clients.issue("web", role="client"), ca=ca.file)
    certificates = load(mine, is_node=False)
    for days in (50, -1):
        renew_by_rename(mine, clients.issue("web", role="client", until=NOW + days * DAY))
        certificates.check()
        assert certificates.expires["node"] == int((NOW + 50 * DAY).timestamp())


def test_a_member_that_its_own_ca_file_rejects_starts_with_a_warning(ca: Authority, tmp_path: Path) -> None:
    mine = replace(authority(tmp_path / "other", "other").issue("a"), ca=ca.file, check_hostname=True)
    lines = []
    certificates = Certificates(mine, lambda text, is_problem: lines.append(text))
    [line] = lines
    assert "unable to get local issuer certificate" in line
    # The failed handshakes must leave both contexts as strict as they were.
    accepting, dialing = certificates.for_accepting(), certificates.for_dialing()
    assert accepting.verify_mode == dialing.verify_mode == ssl.CERT_REQUIRED
    assert dialing.check_hostname


@pytest.mark.parametrize("change", ["shared host name", "limited"])
def test_a_renewal_must_still_permit_the_node(change: str, ca: Authority) -> None:
    mine = ca.issue("web", "localhost", role="worker")
    certificates = load(mine)
    if change == "limited":
        renew_by_rename(mine, ca.issue("web", role="worker", only=("orders",)))
    else:
        renew_by_rename(mine, ca.issue("api", "localhost", role="worker"))
    certificates.check()
    assert ("only a client" if change == "limited" else "the node id 'web:1'") in certificates.failure
