"""The cases of the group `persistence`, whose ids start with P."""
