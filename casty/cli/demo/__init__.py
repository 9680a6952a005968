"""`casty demo`: kills leaders, replaces every machine of a cluster, and proves that no transfer between
replicated actors was lost or repeated."""
