"""Tests of secondary indexes."""
