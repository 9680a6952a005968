"""`casty recover` and `casty restore` convert the data of file formats 1 to 4."""
