"""Holds a node in any language to the specification in `spec/`.

Nothing here imports the library, which the suite also tests. They share only the specification.
"""
