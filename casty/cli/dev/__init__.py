"""`casty dev`: runs an application on a local cluster for development."""
