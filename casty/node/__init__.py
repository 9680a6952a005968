"""The state that all components of a node or a client share: its identity, options, tasks and timers."""
