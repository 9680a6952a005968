"""The cases of the group `launch`, whose ids start with L."""
