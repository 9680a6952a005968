"""The version of Casty."""

__version__ = "0.4.0"
