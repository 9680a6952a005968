"""The group `sweep`, which times each feature through each interface, at a usual size and at ten times that.

- `app` is the application, with its generated inputs.
- `sites` starts a cluster, and gives a workload one interface to it.
- `workloads` uses the features and verifies their results. Each timed block is one row of the table.
- `group` runs the workloads at both sizes and reports the rows.
"""
