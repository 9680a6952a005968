"""The workload `members`: clients work while the members change and nodes fail."""
