"""The warning about the versions of Python that leak the keys of decoded dicts."""

import sys
from types import SimpleNamespace

import pytest

from casty.node.key_leak import warn_of_key_leak
from casty.testing import Cluster, run
from casty.testing.sim.process import Process
from tests.cluster.harness import pair

WARNING = "upgrade to Python 3.12.7"


@pytest.fixture(autouse=True)
def first_node_of_the_process():
    warn_of_key_leak.cache_clear()
    yield
    warn_of_key_leak(sys.version_info[:3])  # as in conftest.py


@pytest.mark.parametrize(("version", "count"), [((3, 12, 6), 1), ((3, 12, 7), 0)])
async def test_the_nodes_of_a_process_warn_once_on_an_old_python(version, count, monkeypatch, caplog):
    monkeypatch.setattr("casty.cluster.system.sys", SimpleNamespace(version_info=version))
    monkeypatch.setattr(Process, "warns_of_key_leak", True)
    async with pair():
        assert caplog.text.count(WARNING) == count


def test_simulated_nodes_do_not_warn(caplog):
    run(lambda: Cluster().start(1))
    assert WARNING not in caplog.text
