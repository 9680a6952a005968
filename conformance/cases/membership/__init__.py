"""The cases of the group `membership`, whose ids start with J."""
