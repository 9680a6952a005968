"""An application made of those examples. It keeps the default settings, and registers no types."""
