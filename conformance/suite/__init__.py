"""Selects cases, runs them in parallel under pytest, and turns their results into verdicts."""
