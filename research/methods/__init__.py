"""Holds the shared parts of methods, which turn one model's step into that of an algorithm.

    local_update.py     the interface through which a method calls the model
    engine.py           the base of the pure functions that a family builds around it
    method.py           the base of their settings
    proven_update.py    a user's step as such a model
    around_step.py      `research.jit(algorithm=...)`, which compiles an engine around that step

Nothing here knows of a run. Each family has its engine in `algorithms/`, beside its algorithms.
"""
