"""The nodes that `tools/dev deploy-check` lets Prometheus watch."""
