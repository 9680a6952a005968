"""The Raft consensus core: it decides what a server must do, and leaves the I/O to its host.

The core has no I/O, clock, threads or randomness of its own. Events go in through `Raft.step` and effects
come out of `Raft.ready`, so a simulated cluster is fully determined by its seed.

This host runs three servers, with a queue in place of the network and the disks. `casty.raft_host` does the
same with sockets and files.

>>> from collections import deque
>>> from random import Random
>>> from casty.raft.events import Connected, Discovered, Persisted, Proposed, Received, Ticked
>>> from casty.raft.node import Raft
>>> from casty.raft.options import Options
>>> from casty.raft.types import Recovered, ServerId
>>> servers = [ServerId(name, Random(name).randbytes(16)) for name in ("n1", "n2", "n3")]
>>> options = Options(expected_size=3)
>>> cores = {}
>>> for me in servers:
...     recovered = Recovered(me.store_id)  # empty storage; after a restart, this holds the term, vote and log
...     cores[me] = Raft(me, options, recovered, Random(me.node_id), now=0)
>>> def deliver(server, event, now):
...     queue = deque([(server, event)])
...     while queue:
...         me, event = queue.popleft()
...         cores[me].step(event, now)
...         while ready := cores[me].ready():
...             for outgoing in ready.messages:
...                 queue.append((outgoing.to, Received(me, outgoing.message)))
...             if ready.write is not None:  # a real host reports this only after syncing the write
...                 queue.append((me, Persisted(ready.write.token)))
...             for committed in ready.apply:  # with snapshots, there are other kinds of items too
...                 for entry in committed.entries:
...                     if entry.kind == "command":
...                         print(me.node_id, "applies", entry.data)
...                 for proposal in committed.proposals.values():
...                     print(me.node_id, "answers", proposal)
...             for proposal in ready.refused_not_leader:
...                 print(me.node_id, "refuses", proposal)

`Discovered` names the servers that can form the cluster, and `Connected` says that requests can reach one of
them. The first election timeout then elects a leader, which alone accepts commands:

>>> for me in servers:
...     deliver(me, Discovered(frozenset(servers)), now=0)
...     for peer in servers:
...         if peer != me:
...             deliver(me, Connected(peer, boot_id=b"first boot"), now=0)
>>> first = min(cores.values(), key=lambda core: core.deadline)
>>> now = first.deadline
>>> deliver(first.me, Ticked(), now)
>>> print(first.me.node_id, "is the", first.role)
n2 is the leader
>>> deliver(servers[0], Proposed(proposal="request 1", data=b"x = 1"), now)
n1 refuses request 1
>>> deliver(first.me, Proposed(proposal="request 2", data=b"x = 1"), now)
n2 applies b'x = 1'
n2 answers request 2
n1 applies b'x = 1'
n3 applies b'x = 1'

The paper's Figure 2 maps to these modules:

    State                       state, log, durable; progress has nextIndex and matchIndex
    AppendEntries RPC           messages; follower is the receiver
    RequestVote RPC             messages; election is the receiver
    Rules for all servers       node applies committed entries; roles adopts a higher term
    Followers and candidates    election, roles
    Leaders                     leader, quorum, replication_targets

The other modules cover what the figure leaves out:

    Membership changes (§6)     change, configuration; membership forms a new cluster
    Log compaction (§7)         snapshot, install_snapshot; old_entries reads the log back from disk
    Reads (§8)                  read_index, barrier
    Leadership transfer         transfer
    Slow links                  out_of_band
    The host's interface        events, notices, options, types

In this package, "paper" refers to Ongaro and Ousterhout, "In Search of an Understandable Consensus
Algorithm (Extended Version)", "thesis" to Ongaro, "Consensus: Bridging Theory and Practice", and "spec" to
the numbered rules in `spec/`. A "boot" is one run of a server's process.
"""
