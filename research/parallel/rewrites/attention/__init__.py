"""The rewrite of attention. `replacement.py` is its entry, and lists its steps."""
