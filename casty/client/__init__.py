"""Light clients: programs that call a cluster and are no part of it."""
