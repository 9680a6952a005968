"""Fixtures for the tests of continuous backup."""

import pytest

from casty.base import platform
from tests.archive.faulty_bucket import FaultyBucket


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> FaultyBucket:
    """Return the bucket that every archive URL leads to during the test."""
    bucket = FaultyBucket()
    monkeypatch.setattr(platform.Platform, "open_bucket", staticmethod(lambda url: bucket))
    return bucket
