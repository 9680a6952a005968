"""The `casty` command-line interface."""
