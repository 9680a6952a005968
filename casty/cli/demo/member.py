"""Runs one node of the demonstration."""

from __future__ import annotations

import sys

from casty.cli.arguments import parse
from casty.cli.console import program
from casty.cli.demo.bank import Account, Auditor
from casty.cli.node import signals
from casty.cli.node.run import run_node
from casty.cluster.system import DistributedActorSystem


async def _prepare(system: DistributedActorSystem) -> None:
    system.replicate("account", Account)
    await system.spawn(Auditor, name="auditor")


@program
def main() -> int:
    """Runs the node of the command line and returns its exit status."""
    return run_node(parse(["node", *sys.argv[1:]]), prepare=_prepare)


if __name__ == "__main__":
    status = main()
    signals.ignore()
    sys.exit(status)
