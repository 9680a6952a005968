"""The Raft consensus core: it decides what a server must do, and leaves the I/O to another layer.

The core has no I/O, clock, threads or randomness of its own. Events go in through `Raft.step` and effects
come out of `Raft.ready`, so a simulated cluster is fully determined by its seed.

In this package, "paper" refers to Ongaro and Ousterhout, "In Search of an Understandable Consensus
Algorithm (Extended Version)", "thesis" to Ongaro, "Consensus: Bridging Theory and Practice", and "spec" to
the numbered rules in `spec/`. A "boot" is one run of a server's process.
"""
