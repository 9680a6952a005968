"""The workload `transfers`: replicated actors move money while the membership changes and nodes fail."""
