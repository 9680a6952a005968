"""Distributed actors: ordinary actors that start on first use, on the one node that owns their key's shard.

The keys of an actor type are hashed into 256 *shards*. A *host* is a node that has called `distribute` for the
type, and holds one lease for it. A replicated *shard table* (`casty.replicated.protocol.shard_table`) assigns
each shard to a host, its *owner*, under a fencing *token*. An *instance* is one run of an actor, from its
constructor to `on_stop`. Only the table and the leases are in the log; calls never are.

- `router` is a node's entry point, and `refs` has the reference that applications use.
- `tables` keeps a local copy of a table, and checks that the store format allows distributed actors.
- `caller` carries calls to the owner of their shard. `call_queue` decides when a call may be sent, and
  `calls` defines its wire form. `unconfirmed` bounds the sends that no host has accepted yet.
  `local_instance` shows the detector of deadlocks whom a caller waits for.
- `host` holds a host's lease, and `leased_shards` opens and closes shards under that lease, as `plan`
  decides. `shard` runs the actors, and `handover` passes on the sends that a stopping host has not begun.
- `relay` makes calls on behalf of clients, and `client_calls` decodes them on the host. `relay_protocol`
  defines their wire form, which `casty.client.distributed` shares.

An ask goes from its ref through `Router` to the type's `Caller`, which sends it to the owner with the shard's
token. There, `ShardHost` checks the token, and `Shard` delivers the message, starting an instance if needed.
To move a shard, its owner *closes* it, and refuses calls from then on. Once the instances have handled their
mailboxes and stopped, the owner *releases* the shard, and the table assigns it to another host under a higher
token. The callers then send their refused calls to that host, in their original order. If the actors take
too long to stop, a host that is shutting down cancels them, and any other host *reopens* the shard.
"""
