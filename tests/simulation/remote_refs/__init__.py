"""A differential test: a remote ref differs from a local one only in the ways that the manual lists.

Each seed draws a random `program`, in which the actors of `application` send each other scripts made of `steps`
and `values`. `run` executes the program twice: in one local system, and spread over two or three nodes without
faults. Each run records what the actors observe in a `history`, and `checks` compares the two.

[ACTOR-2] The order of messages, and values, errors, watches and context, are the same across nodes.
The exceptions are those under "Differences from local actors" in the guide to remote actors.
"""
