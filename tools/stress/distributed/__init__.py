"""The `distributed` workload: busy distributed actors on hosts that join, restart and crash."""
