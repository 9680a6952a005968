"""The workload `lifecycle`: one application goes from an embedded node to a cluster, and through disasters.

`run` has the steps of the drill. The package `shop` is the application, and `deployment` runs its processes
and the `casty` command. `traffic` calls its web server and records a history, which `history` compares with
the data of a running cluster or an export.
"""
