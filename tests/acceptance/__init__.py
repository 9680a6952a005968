"""The cluster examples of the original project description, as separate programs on separate hosts."""
