"""The cases of the group `services`, whose ids start with K."""
