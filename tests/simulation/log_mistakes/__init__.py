"""A property test of COMMIT-9 and COMMIT-11: a mistake in the apply callback halts it, and corrupts nothing.

Each seed runs a small bank on the log of a `casty.testing.Cluster`. It plants exceptions, or deploys other
rules, while members crash, lose their disks, join and take snapshots. Then it repairs the mistake as an
operator would. `application` is the bank, `run` plants and repairs, and `checks` compares everything that the
members have served with a model.
"""
