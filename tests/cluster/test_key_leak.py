"""The warning about the versions of Python that leak the keys of decoded dicts."""

import sys

import pytest

from casty.node.key_leak import warn_of_key_leak
from casty.testing import Cluster, run


@pytest.mark.parametrize(("version", "count"), [((3, 12, 6), 1), ((3, 12, 7), 0)])
def test_the_nodes_of_a_process_warn_once_on_an_old_python(version, count, monkeypatch, caplog):
    async def main():
        with monkeypatch.context() as patch:
            patch.setattr(sys, "version_info", version)
            await Cluster().start(3)

    warn_of_key_leak.cache_clear()
    run(main)
    warnings = caplog.text.count("upgrade to Python 3.12.7")
    warn_of_key_leak(sys.version_info[:3])  # as in conftest.py
    assert warnings == count
