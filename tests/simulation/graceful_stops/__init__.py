"""A property test of ACTOR-3: a graceful stop loses nothing in silence.

Each seed runs a `casty.testing.Cluster` under traffic, and stops its nodes and clients gracefully. No process
crashes and no link breaks. `plan` draws the network and the kinds of traffic, `application` makes the calls,
and `run` chooses whom to stop. All of this is recorded in a `history`, which `checks` examines at the end.

[ACTOR-3], MSG-16: Every accepted message is handled once, or an error, a dead letter or a warning reports it.
A stop after the traffic has ended warns of nothing.
[ACTOR-80] A job that has finished runs again only if its worker has said so.
"""
