"""Runs the Raft core on a node, with its disk and the apply callback.

Its interface is narrow: propose, apply, snapshot, restore, read index. It does not know what batches mean.
"""
