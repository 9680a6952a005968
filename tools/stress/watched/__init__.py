"""The nodes that Prometheus monitors during `tools/dev deploy-check`."""
