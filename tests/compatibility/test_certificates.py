"""Tests that certificates from each release since 0.6 keep their access limits, and revocations hold."""

from __future__ import annotations

from zipfile import ZipFile

import pytest

from casty.network.revocations import read_revocations
from casty.network.x509 import Caller, read_pem
from tests.compatibility.releases import RELEASES, Release


@pytest.fixture(params=[release for release in RELEASES if release >= Release(0, 6)], ids=str)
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
