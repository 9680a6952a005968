"""A property test of [ACTOR-5], [ACTOR-112] and SHARD-9: backpressure never loses a send or deadlocks.

Each seed connects ordinary and distributed actors, all with small mailboxes, into a random graph that may have
cycles. Streams of messages walk along that graph while nodes restart gracefully. `plan` draws the graph, and
`run` accounts for every send. No link breaks and no process crashes.
"""
