"""The `hosts` workload: the blocking client inside Python application servers and task queues."""
