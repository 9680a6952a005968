"""Replicated actors as users write them, and how one message runs on their stored bytes."""
