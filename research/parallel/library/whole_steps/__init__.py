"""The `jit` of a user's whole step on a mesh, and its initialization."""
