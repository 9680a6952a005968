"""Stored workflow instances, and applications that copied `workflow.py` from the examples of Casty 1.2.

`workflow_1_2.py.txt` is that file, unchanged. Casty 1.2 wrote `v1_2.backup` with it, and `casty.workflow` wrote
the later backups. Never rewrite one. If a release changes what an instance stores, record another with
`python -m tests.compatibility.workflows.write FILE`.
"""
