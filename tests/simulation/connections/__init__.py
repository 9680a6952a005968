"""A property test of ACTOR-136 and ACTOR-137: running nodes that can reach each other do talk.

Each seed starts members and non-member nodes with unusual seed lists, and then restarts, freezes and partitions
them. `application` makes calls right after each start and each fault, and `run` injects the faults. Both record
what they do in a `history`. Unlike in the other simulations, a dead letter is a violation here, unless `checks`
finds the fault that explains it.

A seed address is the one that its node advertises, or an alias, so a node may reach one peer at several
addresses. Meanwhile, `leaders` records whether each non-member follows the leader on which the members agree.

[ACTOR-136] A node can message a peer from which it has heard, or which its seed knew when it started.
[ACTOR-137] All running nodes can message each other within 45 s of the last fault.
Once the members that a non-member can reach agree on a leader, it follows that leader within a second.
"""
