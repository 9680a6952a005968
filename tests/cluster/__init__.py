"""Tests of whole nodes: their public API, their life cycle and how they work together."""
