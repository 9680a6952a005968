"""`casty dev`: a local cluster of an application."""
