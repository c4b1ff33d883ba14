"""Finds the repeated layers of a model, stores them as stacks, and says what they recompute."""
