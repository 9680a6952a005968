"""The cases of the group `replication`, whose ids start with R."""
