"""A client process does not load the server. import-linter cannot see the lazy imports of `casty` itself."""

from __future__ import annotations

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


@pytest.mark.extended
def test_importing_the_client_does_not_load_the_server() -> None:
    contracts = ConfigParser()
    contracts.read(ROOT / ".importlinter")
    server = set(contracts["importlinter:contract:client"]["forbidden_modules"].split())
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=ROOT, text=True, timeout=60)
    loaded = set(output.split())
    assert "casty.client.blocking" in loaded
    assert not loaded & server
