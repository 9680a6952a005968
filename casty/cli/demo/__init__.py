"""`casty demo`: kills leaders, replaces every machine of a cluster, and proves that no transaction and
no job was lost or repeated."""
