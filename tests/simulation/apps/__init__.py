"""Simulate an application on full nodes during operator actions, and check what its clients observe.

`plan` generates a scenario from a seed. `world` holds the simulated machines and the ground truth.
`node` is the program on each machine, and `workloads` makes its calls. `events` contains operator actions
and incidents, and `health` checks the cluster after each one. `run` ties these together.

- Replicated actors: `accounts` defines bank accounts, `bank_clients` calls them, `bank_model` is their
  reference model, and `bank_events` has their events and final checks. `engine` reports each leader's
  transactions to the model. `jobs` runs and checks the accounts' jobs, and `feed_readers` consumes their
  change feed.
- Job keys, limits, heartbeats and progress: `deliveries` has the workload and its reference model, and
  `delivery_events` has the scenarios.
- Liveness: `load` has floods, full disks and frozen lease holders, and `overload` has open-loop clients. Both
  use the actor in `crowd`. `hostile` is an actor that loops or crashes the process, and `hostile_actors` has
  its events. `hostile_clients` attacks admission control. `busy_actors` gives the leader a backlog.
- Data larger than memory: `paging` has growth, crashes during snapshots and damaged files, and `store_model`
  compares each member's store with one that stays in memory.
- Distributed actors: `rooms` has the actor and its model, `room_clients` calls and watches it, and
  `room_events` moves it between hosts. One seed in seven is devoted to them (`--only-with rooms`).
- Secondary indexes: `articles` has the indexed actors and their model, `article_clients` edits and repairs
  them, and `article_events` drops and rebuilds their indexes, and lets stale members lead. About one seed in
  ten is devoted to them (`--only-with articles`).
- Continuous backup: `bucket` is unreliable object storage, and `archive_model` checks every write and deletion
  against the committed logs in `histories`. `archive_events` has outages, failovers, erasures, passing days and
  clock jumps. `archive_owners` loses all disks, takes the archive over, rightly or not, and runs a
  `copied_cluster` beside production. After each event, `archive_restores` restores to random times and indexes.
  About one seed in ten is devoted to the archive (`--only-with archive`).
- `application` has the apply callback, a singleton and ordinary actors. In about one seed in seven, every
  member also appends commands with `forward=True` (`--only-with forwarding`).

Every seed has members and non-member nodes. Even seeds without rooms, articles or an archive also have
clients made by `casty.connect`, which are called light clients here. `casty.testing.history` checks messages,
commands and reads, as it does for `run_with_faults`.

Three kinds of loss are allowed. A restore loses everything after its backup, including client leases.
An in-memory cluster loses everything when all members stop, and its fencing tokens restart. A client
that never reached its cluster may connect to another one first. The host that performs a restore always
has a correct clock.

A restored queue forgets attempts made after its backup, and a jump in most clocks expires attempts
early. Jobs affected by either are excluded from the checks on attempt counts and timing.
"""
