"""Checks the files in `casty/docs/deploy` with the programs that read them."""
