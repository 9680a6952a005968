"""`casty node`: one node with a replicated key-value store."""
