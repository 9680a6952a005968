"""A box office. Payments go through the log, a replicated actor assigns seats, and a topic announces sales."""
