"""The `deploys` workload: deploy each schema change listed in the manual to the `shop` example."""
