"""The cases of the group `framing`, whose ids start with F."""
