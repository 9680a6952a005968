"""Clients, which call a cluster without joining it."""
