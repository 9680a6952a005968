"""The cases of the group `messaging`, whose ids start with M."""
