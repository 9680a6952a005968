"""Tests of the light client and of the blocking client."""
