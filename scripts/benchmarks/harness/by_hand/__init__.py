"""Training steps that are sharded twice: by hand in plain JAX, and by Reigen."""
