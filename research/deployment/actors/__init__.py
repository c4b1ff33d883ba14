"""Asynchronous training with real processes: a parameter server, and workers that may be slow,
die and return.

`ParameterServer` is a state machine without I/O. It gives leases to workers and applies their
pushes, with the pure functions of `research.algorithms.asynchronous`. `ray_engine.py` runs the
server and its workers as Ray actors. Their programs are in `programs.py`.
"""
