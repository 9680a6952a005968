"""The cases of the group `cluster`, whose ids start with C."""
