"""Learns the form of a state from a trace of the user's `create`, so that a resume need not run it.

`tracing` takes the trace, `placement` finds the shardings in it, and `undoing` takes back the
effects of a trace that has failed. At any doubt, `create` runs.
"""
