"""The workload `indexes`: indexes are added, rolled back and added again, while leaders are killed."""
