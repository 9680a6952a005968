"""A property test of topics (spec TOPIC-1 and TOPIC-2).

Each seed runs publishers and subscribers on the nodes of a `casty.testing.Cluster`. `application` uses the
topics and writes the `history`, `run` disturbs the nodes, and `checks` judges the history.

Messages keep their order, each loss has a gap, each gap has a cause, and presence ends up right.
"""
