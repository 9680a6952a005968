"""Jobs: how replicated actors act on the outside."""
