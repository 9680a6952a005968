"""What a node knows about the other members: their connections, schemas, health and free disk space."""
