"""The classes that applications subclass or use directly: actors, tables, jobs and change feed items."""
