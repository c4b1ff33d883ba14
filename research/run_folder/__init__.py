"""The run folder, from which any training loop continues after an interruption.

`own_run` offers it to a user's loop as `research.open_run`. `research.runs` builds `train` on it.
"""
