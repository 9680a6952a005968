"""The version of Casty."""

__version__ = "0.2.0"
