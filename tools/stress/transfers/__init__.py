"""The workload `transfers`: replicated actors move money while the members change and nodes fail."""
