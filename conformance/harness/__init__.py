"""The test harness: node processes, simulated peers, and the network between them."""
