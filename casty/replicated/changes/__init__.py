"""Change feeds: streams of the latest state of every actor of a type, which readers resume from a cursor."""
