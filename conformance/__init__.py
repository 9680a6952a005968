"""A conformance suite that tests a node, in any language, against the specification in `spec/`.

The suite never imports Casty, because Casty is one of the implementations that it tests.
"""
