"""Data written by earlier releases must stay readable."""
