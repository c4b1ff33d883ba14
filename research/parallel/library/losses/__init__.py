"""A user's loss and its trees, in the one form that the engine takes."""
