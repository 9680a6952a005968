"""Replicated actors in a cluster: the leader runs their messages, and any node sends, asks and reads."""
