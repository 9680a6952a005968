"""The suite's certificates have the properties that its cases assume, under strict verification."""

import ssl
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from conformance.harness.peer.credentials import FOLDER, Credentials, certificate, environment

NAMES = {
    "n1": "n1",
    "n2": "n2",
    "n3": "n3",
    "client": "n3",
    "wrong-authority": "n3",
    "expired": "n3",
    "not-yet-valid": "n3",
}
YEARS = {"expired": (2000, 2001), "not-yet-valid": (2999, 2999)}


def read(name: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate((FOLDER / f"{name}.pem").read_bytes())


def test_no_unexpected_certificates_exist() -> None:
    assert {path.stem for path in FOLDER.glob("*.pem")} == {*NAMES, "authority"}


@pytest.mark.parametrize("name", NAMES)
def test_each_certificate_has_the_properties_its_cases_need(name: str) -> None:
    shown, authority = read(name), read("authority")
    names = shown.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == [NAMES[name], "localhost"]
    assert shown.issuer == authority.subject
    years = (shown.not_valid_before_utc.year, shown.not_valid_after_utc.year)
    assert years == YEARS.get(name, (2000, 2999))
    begin, end = shown.not_valid_before_utc, shown.not_valid_after_utc
    assert (begin <= datetime.now(UTC) <= end) == (name not in YEARS)
    key = load_pem_private_key((FOLDER / f"{name}.pem").read_bytes(), None)
    assert key.public_key() == shown.public_key()
    assert shown.public_bytes(Encoding.DER) == certificate(name)


@pytest.mark.parametrize("name", NAMES)
def test_strict_tls_verification_accepts_only_the_valid_certificates(name: str) -> None:
    """The valid certificates pass host name checks and strict verification, the default since Python 3.13."""
    reasons = {
        "wrong-authority": "unable to get local issuer certificate",
        "expired": "certificate has expired",
        "not-yet-valid": "certificate is not yet valid",
    }
    dialling = Credentials("n2").dialling()
    dialling.check_hostname = True
    dialling.verify_flags |= ssl.VERIFY_X509_STRICT
    if name in reasons:
        with pytest.raises(ssl.SSLCertVerificationError, match=reasons[name]):
            shake_hands(dialling, Credentials(name).listening())
    else:
        assert shake_hands(dialling, Credentials(name).listening()) == certificate(name)


def shake_hands(dialling: ssl.SSLContext, listening: ssl.SSLContext) -> bytes | None:
    """Run a TLS handshake in memory, and return the server's certificate as the client received it."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    here = dialling.wrap_bio(back, there, server_hostname="127.0.0.1")
    other = listening.wrap_bio(there, back, server_side=True)
    for _ in range(4):
        for end in (here, other):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                pass
    return here.getpeercert(binary_form=True)


def test_certificate_files_passed_to_the_node_exist() -> None:
    """[LAUNCH-7] Each file holds a certificate together with its key."""
    told = environment("n1", check_node_id=True)
    assert told.pop("CF_TLS_CHECK_NODE_ID") == "1"
    assert [Path(path).stem for path in told.values()] == ["n1", "n1", "authority"]
    assert all(Path(path).is_file() for path in told.values())
