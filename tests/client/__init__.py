"""Tests of the async and blocking clients."""
