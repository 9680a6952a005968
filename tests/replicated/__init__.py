"""Replicated actors in a cluster."""
