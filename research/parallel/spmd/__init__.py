"""The mesh, the layout of arrays on it, and the constraints from which XLA derives collectives."""
