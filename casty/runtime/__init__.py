"""The single-node actor runtime: cells, mailboxes, refs, supervision and the actor registry."""
