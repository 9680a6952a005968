"""Pairs requests with their responses, for the commands `calls` and `stats`.

A *call* is a request together with its retries and its final response. `frames` finds the requests and
responses in one frame, and `pairing` follows them through an input.
"""
