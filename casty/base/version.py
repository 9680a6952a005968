"""The version of Casty."""

__version__ = "0.1.0"
