"""The cases of the `library` profile, which test any Raft library through an adapter (spec/library.md)."""
