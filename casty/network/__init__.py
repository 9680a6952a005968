"""Bytes and peers: connections, the handshake, discovery and TLS."""
