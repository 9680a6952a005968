"""The workload `deploys`: the rows of the manual's table of changes, as deploys of the example `shop`."""
