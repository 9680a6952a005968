"""The cases of the group `security`, whose ids start with T."""
