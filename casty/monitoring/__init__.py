"""What a node shows to operators: its health, its metrics, the state of its cluster, and the port for them."""
