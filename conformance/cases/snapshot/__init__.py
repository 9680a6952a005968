"""The cases of the group `snapshot`, whose ids start with S."""
