"""Distributed actors: ordinary actors that start on first use, on the one node that owns their key's shard.

A replicated table assigns the shards to hosts (`casty.replicated.protocol.shard_table`). Everything else
happens outside the log:

- `router` is a node's entry point, and `refs` has the reference that applications use.
- `tables` keeps a local copy of a table, and checks that the store format allows distributed actors.
- `caller` carries calls to the owner of their shard. `call_queue` decides when a call may be sent, and
  `calls` defines its wire form.
- `host` holds a host's lease, and `leased_shards` opens and closes shards under that lease, as `plan`
  decides. `shard` runs the actors.
"""
