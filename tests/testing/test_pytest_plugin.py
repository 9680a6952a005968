"""The pytest plugin, which loads in every project and so must cost nothing when unused."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import asyncio, sys, time
import pytest

def test_nothing_of_casty_is_imported():
    imported = {name for name in sys.modules if name.startswith("casty")}
    if "coverage" in sys.modules:  # when Casty measures its own tests
        assert "casty.testing" in imported
    else:
        assert imported == {"casty", "casty.pytest_plugin"}

async def test_an_hour(virtual_time):
    await asyncio.sleep(3600)
    assert asyncio.get_running_loop().time() >= 3600

@pytest.mark.usefixtures("virtual_time")
class TestMany:
    @pytest.mark.parametrize("hours", [1, 2])
    async def test_hours(self, hours, tmp_path):
        await asyncio.sleep(3600 * hours)
        assert tmp_path.exists()

async def test_failure(virtual_time):
    await asyncio.sleep(1)
    assert asyncio.get_running_loop().time() < 1, "the test's own message"

def test_a_cluster_in_run(cluster):
    from casty.testing import run
    async def main():
        await cluster.start(1)
        return await cluster.leader()
    assert run(main) == "n1"

events = []

@pytest.fixture
async def system(cluster):
    return await cluster.start(1)

@pytest.fixture
async def tasks():
    async with asyncio.TaskGroup() as group:
        yield group
    events.append(asyncio.get_running_loop().time() > 3600)

class TestFixtures:
    @pytest.fixture(autouse=True)
    async def prepare(self):
        self.loop = asyncio.get_running_loop()

    async def test_they_share_the_loop_of_the_test(self, tasks, system, cluster):
        assert self.loop is asyncio.get_running_loop()
        assert await cluster.leader() == "n1"
        await cluster.kill("n1")
        await system.shutdown()
        tasks.create_task(asyncio.sleep(3600))

def test_they_have_ended():
    assert events == [True]

@pytest.fixture
async def broken(virtual_time):
    raise ValueError("the fixture's own message")
    yield

async def test_a_broken_fixture(broken):
    pass

async def test_a_background_failure(system):
    from casty import Actor
    class Buggy(Actor[str]):
        async def receive(self, msg, ctx):
            raise KeyError(msg)
    await (await system.spawn(Buggy)).send("typo")
    await asyncio.sleep(1)
"""

OTHER_PLUGIN = """
import pytest

class AsyncFunction(pytest.Function):
    def runtest(self):
        raise ValueError("a coroutine was expected")

def pytest_collection_modifyitems(items):
    for item in items:
        if item.name == "test_an_hour":
            item.__class__ = AsyncFunction
"""
"""A pytest plugin that runs async tests the way pytest-asyncio does in its `auto` mode."""


@pytest.mark.extended
def test_async_tests_run_in_virtual_time(tmp_path: Path) -> None:
    """Async tests use virtual time whether or not another plugin would also run them."""
    (tmp_path / "conftest.py").write_text(OTHER_PLUGIN)
    (tmp_path / "test_it.py").write_text(TESTS)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:xdist", "-p", "no:cacheprovider", "test_it.py"],
        cwd=tmp_path,
        env={**os.environ, "PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "2 failed, 7 passed, 1 error" in done.stdout, done.stdout
    assert "the test's own message" in done.stdout
    assert "ValueError: the fixture's own message" in done.stdout
    assert "failed in the background with KeyError('typo')" in done.stdout
