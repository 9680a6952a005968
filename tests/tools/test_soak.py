"""What `tools/soak.py` makes of the logs of its nodes: a node that lived must not have been given up."""

from __future__ import annotations

from pathlib import Path

from soak import Node, given_up

LOG = """\
90.000 INFO n1: leading in term 1
101.000 INFO accepted node n2 (raft lane)
102.000 INFO lost node n2
111.000 INFO lost node n3
120.000 INFO lost node client
130.000 WARNING node n2 has been silent for 5.1 s
140.000 WARNING n1: stepping down in term 1: no majority answers
150.000 INFO lost node n3 (3 more such lines in 300 s)
"""


def test_nodes_that_were_killed_may_be_lost_and_others_may_not(tmp_path: Path) -> None:
    (tmp_path / "n1.log").write_text(LOG, encoding="utf-8")
    for name in ("n2", "n3"):
        (tmp_path / f"{name}.log").touch()
    nodes = {name: Node(name) for name in ("n1", "n2", "n3")}
    nodes["n3"].killed, nodes["n3"].returned = [110.0], [115.0]
    found = given_up(nodes, tmp_path, since=100.0)
    assert [line.split()[1] for line in found] == ["102.000", "130.000", "140.000", "150.000"]
