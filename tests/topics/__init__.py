"""Tests of `casty.topics`, and of `casty.remote.topic_links`."""
