"""Decides the sharding of each weight and of the optimizer's state, from names and rules."""
