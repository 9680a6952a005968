"""The cases of the group `model`, whose ids start with Z."""
