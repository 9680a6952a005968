"""Fixtures for the TLS tests."""

from pathlib import Path

import pytest

from tests.support.tls import Authority, authority


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    """Return a certificate authority that keeps its files in `tmp_path`."""
    return authority(tmp_path)
