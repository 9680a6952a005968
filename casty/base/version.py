"""The version of Casty."""

__version__ = "0.3.0"
