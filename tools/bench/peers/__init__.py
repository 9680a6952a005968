"""One adapter module per benchmarked system. Each runs in its own processes and, if needed, virtual
environment.
"""
