"""The generators behind `spec/generate.py`: one module per output, plus a parser and a validator."""
