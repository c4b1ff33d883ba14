"""Gives a KV cache to a causal model that has none, by a proof from its trace.

flat_program.py   traces the model for one text, without calls and without a loop over layers
kv_cache.py       finds what a token reads of other tokens, and runs the program on new ones
future.py         shows that no token reads a later one
"""
