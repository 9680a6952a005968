"""Holds every public call to three rules: ACTOR-35 (moments), ACTOR-4 (loops) and ACTOR-34 (threads).

`table.py` lists the calls of each public class, and `test_table.py` fails if one is missing. `targets.py`
creates the objects to call, and `situations.py` brings their node into each state. Each rule has a test module.
"""
