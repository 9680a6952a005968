"""The formats of the requests, replies and built-in messages that clients and members exchange."""
