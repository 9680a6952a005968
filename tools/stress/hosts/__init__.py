"""The workload `hosts`: the blocking client in the servers that run Python programs."""
