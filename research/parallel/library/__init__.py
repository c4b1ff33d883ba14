"""`research.shard`. Start with `sharded_loss.py`, which has all transformations in their order."""
