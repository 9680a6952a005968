"""A property test of [ACTOR-4] and PEER-9: a busy node is slow, but loses nothing.

Each seed runs a `casty.testing.Cluster` whose handlers block the event loop for up to 400 ms. Nobody stops and
no link breaks. `plan` draws the handlers and the bursts of calls, and `run` makes the calls and checks that no
connection has closed, that each event loop kept turning, and that every message was handled once and in order.

The package `graphs` is a second property test, of actors with bounded mailboxes that send to each other.
"""
