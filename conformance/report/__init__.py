"""Test reports for the terminal, the browser and other programs."""
