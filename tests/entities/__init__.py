"""Replicated actors without a cluster."""
