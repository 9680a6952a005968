"""The cases of the group `election`, whose ids start with E."""
