"""Check that the C accelerator of the value codec is safe, and behaves exactly like the Python code.

`recipes` turns arbitrary bytes into values and forged encodings, and `comparison` gives those to both paths.
The bytes come from a seeded generator in `test_equivalence`, and from a coverage-guided fuzzer in `fuzz`.
"""
