"""Fixtures for the local actor tests."""

from __future__ import annotations

import pytest

from casty.system import ActorSystem


@pytest.fixture
def system(request: pytest.FixtureRequest) -> ActorSystem:
    """The test runs inside `async with` this system: see `tests/conftest.py`."""
    assert "virtual_time" not in request.fixturenames, "a test in virtual time enters its system itself"
    return ActorSystem()


@pytest.fixture
def notes() -> list[str]:
    """Where actors write down what happens to them."""
    return []
