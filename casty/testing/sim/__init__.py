"""Simulated computers in virtual time: clock, event loops, threads, network, disks and faults."""
