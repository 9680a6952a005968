"""Durable jobs: the built-in queue actor that stores them, and the workers that run them."""
