"""What is built on remote actors and on Raft: commands, leases, singletons, events, changes of the members."""
