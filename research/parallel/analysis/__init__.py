"""Reads the structure of a model from its traced program: its layers, examples and sums."""
