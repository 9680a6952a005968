"""A simulation of deploys and rollbacks, in which some application versions cannot read a few stored records.

Run it with `tools/simulate.py deploys`. `application` defines the versions, and `model` says what the user
expects of each member. `world` runs the members and compares them with the model, and `run` chooses the
operator's actions and the faults at random. `feed_copy` follows the change feed meanwhile.
"""
