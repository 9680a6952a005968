"""Networking between nodes: connections, the handshake, peer discovery, admission control and TLS."""
