"""The cases of the group `discovery`, whose ids start with D."""
