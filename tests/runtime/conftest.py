"""Fixtures for the local actor tests."""

import pytest

from casty.system import ActorSystem


@pytest.fixture
def system() -> ActorSystem:
    """Return an actor system. `tests/conftest.py` enters it before the test and shuts it down afterwards."""
    return ActorSystem()


@pytest.fixture
def notes() -> list[str]:
    """Return a list in which actors record what happens to them."""
    return []
