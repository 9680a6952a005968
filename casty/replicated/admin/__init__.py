"""Operator actions on the store: inspection, repairs and erasure."""
