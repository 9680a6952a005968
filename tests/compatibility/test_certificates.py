"""Old certificates keep their access limits, revocations hold, and an old CA still issues certificates."""

from datetime import UTC, datetime
from zipfile import ZipFile

import pytest
from cryptography import x509

from casty.cli.main import main
from casty.network.revocations import read_revocations
from casty.network.x509 import Caller, read_pem
from tests.compatibility.releases import FOLDER, releases_with


@pytest.fixture(params=releases_with(".certificates.zip"), ids=str)
def files(request: pytest.FixtureRequest) -> dict[str, bytes]:
    """Return the saved certificates of one release, as the contents of each PEM file by file name."""
    with ZipFile(request.param.certificates) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


def test_a_limited_certificate_allows_only_what_it_lists(files: dict[str, bytes]) -> None:
    scope = Caller.of(read_pem(files["mailer.pem"])).scope
    assert scope is not None
    assert scope.allows_type("cart")
    assert scope.allows_job("shop:Charge")
    assert not scope.allows_type("product")
    assert not scope.allows_job("shop:Ship")


def test_the_ca_file_revokes_only_the_stolen_key(files: dict[str, bytes]) -> None:
    [stolen] = read_pem(files["stolen.pem"])
    assert list(read_revocations(files["ca.pem"])) == [stolen.key_hash]


class BeforeExpiry(datetime):
    """A clock at which the authorities in the fixtures are still valid."""

    @classmethod
    def now(cls, tz=None):
        return datetime(2027, 6, 1, tzinfo=UTC)


@pytest.mark.parametrize("fixture", sorted(file.name for file in FOLDER.glob("*.authority.zip")))
def test_an_old_authority_renews_and_adds_certificates(fixture, tmp_path, monkeypatch):
    """The release issued `n1` and `n2`. The private keys in the fixture were made for this test alone."""
    monkeypatch.setattr("casty.cli.admin.certificates.datetime", BeforeExpiry)
    with ZipFile(FOLDER / fixture) as archive:
        archive.extractall(tmp_path)
    before = {name: (tmp_path / f"{name}.pem").read_bytes() for name in ("ca", "n1", "n2")}

    assert main(["certificates", "issue", str(tmp_path), "--member", "n2", "n3", "--host", "127.0.0.1"]) == 0

    assert (tmp_path / "n1.pem").read_bytes() == before["n1"]
    assert (tmp_path / "n2.pem").read_bytes() != before["n2"]
    authority = x509.load_pem_x509_certificate(before["ca"])
    assert x509.load_pem_x509_certificates((tmp_path / "ca.pem").read_bytes()) == [authority]
    for name in ("n1", "n2", "n3"):
        certificate = x509.load_pem_x509_certificate((tmp_path / f"{name}.pem").read_bytes())
        certificate.verify_directly_issued_by(authority)
