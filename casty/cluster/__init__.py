"""`DistributedActorSystem` and the code that assembles a cluster node from the lower layers."""
