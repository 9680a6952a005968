"""The workload `archive`: a cluster loses every disk, and is restored from its continuous backup."""
