"""A client does not load the server, and a node does not load rich. import-linter cannot see lazy imports."""

import subprocess
import sys
from configparser import ConfigParser

import pytest

from tests.support import ROOT

PROGRAM = """
import sys
from casty import TLS, Client, Query, ReplicatedActor, Table, connect, connect_blocking
print(*sys.modules)
"""

NODE_PROGRAM = """
import sys
from casty import *
from casty.cli.main import main
assert main(["node", "--expected-cluster-size=1", "--exit-on-eof"]) == 0
print(*sys.modules)
"""


@pytest.mark.extended
def test_importing_the_client_does_not_load_the_server() -> None:
    contracts = ConfigParser()
    contracts.read(ROOT / ".importlinter")
    server = set(contracts["importlinter:contract:client"]["forbidden_modules"].split())
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=ROOT, text=True, timeout=60)
    loaded = set(output.split())
    assert "casty.client.blocking" in loaded
    assert not loaded & {*server, "rich"}


@pytest.mark.extended
def test_the_library_and_a_node_do_not_load_rich() -> None:
    output = subprocess.check_output(
        [sys.executable, "-c", NODE_PROGRAM], cwd=ROOT, stdin=subprocess.DEVNULL, text=True, timeout=60
    )
    loaded = set(output.split())
    assert "casty.cli.node.run" in loaded
    assert "rich" not in loaded
