"""`check`, which compares a sharded step with plain JAX on one device."""
