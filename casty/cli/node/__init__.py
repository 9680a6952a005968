"""The long-running server commands, `casty node` and `casty worker`."""
