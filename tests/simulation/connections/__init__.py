"""A property test of ACTOR-136 and ACTOR-137: running nodes that can reach each other do talk.

Each seed starts members and non-member nodes with unusual seed lists, and then restarts, freezes and partitions
them. `application` makes calls right after each start and each fault, and `run` injects the faults. Both record
what they do in a `history`. Unlike in the other simulations, a dead letter is a violation here, unless `checks`
finds the fault that explains it.

A seed address is the one that its node advertises, or an alias, so a node may reach one peer at several
addresses. Meanwhile, `leaders` records whether each non-member follows the leader on which the members agree.
"""
