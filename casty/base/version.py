"""The version of Casty."""

__version__ = "2.1.0"

MINOR_VERSION = ".".join(__version__.split(".")[:2])
"""The version without its patch number. Releases that share it store and decode values in the same way."""
