"""A simulation of deploys and rollbacks, in which some application versions cannot read a few stored records.

Run it with `tools/simulate.py deploys`. `application` defines the versions, and `model` says what the user
expects of each member. `world` runs the members and compares them with the model, and `run` chooses the
operator's actions and the faults at random. `feed_copy` follows the change feed meanwhile.

[ACTOR-96], CHECK-1, CHECK-2: A member stays unready if it cannot read a record that a peer or the previous
version can, and becomes ready if nothing blocks it.
[ACTOR-83] A refused version leaves no holes in a copy of the change feed.
"""
