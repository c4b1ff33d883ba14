"""The machinery of federated algorithms.

Start with `method.py`, which has the parts that an algorithm writes. `round.py` runs them, for a
run in `run_round.py` and around a step in `step.py`. `base.py` has the classes that an algorithm
inherits.
"""
