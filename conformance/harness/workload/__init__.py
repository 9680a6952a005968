"""Clients that send concurrent requests to a live cluster and record a history for `conformance.history`."""
