"""The cases of the group `requests`, whose ids start with Q."""
