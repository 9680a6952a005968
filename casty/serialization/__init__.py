"""Serialization of application values.

Start with `value_codec`, which encodes and decodes values, and `views`, which decides which classes a node
accepts. This package performs no I/O, except that `speedups` loads the optional C accelerator.
"""
