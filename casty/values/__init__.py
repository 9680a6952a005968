"""Users' values as bytes. `value_codec` encodes and decodes them, and `types` knows which types are admitted.

Nothing here does I/O.
"""
