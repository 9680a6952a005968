"""The workload `actors`: supervised actors and their nodes fail."""
