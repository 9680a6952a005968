"""The feed of changes: the answer to one query for each actor of a name, and again after each change."""
