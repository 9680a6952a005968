"""What all parts of a node share: its identity, options, tasks, timers and log lines."""
