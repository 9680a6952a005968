"""The cases of the group `robustness`, whose ids start with X."""
