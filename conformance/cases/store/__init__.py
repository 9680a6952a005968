"""The cases of the group `store`, whose ids start with V."""
