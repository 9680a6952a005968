"""The workload `transfers`: replicated actors move money while their nodes fail."""
