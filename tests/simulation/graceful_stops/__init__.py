"""A property test of ACTOR-3: a graceful stop loses nothing in silence.

Each seed runs a `casty.testing.Cluster` under traffic, and stops its nodes and clients gracefully. No process
crashes and no link breaks. `plan` draws the network and the kinds of traffic, `application` makes the calls,
and `run` chooses whom to stop. All of this is recorded in a `history`, which `checks` examines at the end.
"""
